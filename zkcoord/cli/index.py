"""All commands, for `app` to look up by name. The imports are lazy, so only the command that is used is loaded."""

lazy from zkcoord.cli.commands.break_revoke import break_, revoke
lazy from zkcoord.cli.commands.change_job import forget, pause, reschedule, resume
lazy from zkcoord.cli.commands.dead import dead
lazy from zkcoord.cli.commands.demo import demo
lazy from zkcoord.cli.commands.doctor import doctor
lazy from zkcoord.cli.commands.elections import elections
lazy from zkcoord.cli.commands.gc import gc
lazy from zkcoord.cli.commands.history import history
lazy from zkcoord.cli.commands.jobs import jobs
lazy from zkcoord.cli.commands.locks import holders, locks
lazy from zkcoord.cli.commands.queues import queues
lazy from zkcoord.cli.commands.reserve import reserve, unreserve
lazy from zkcoord.cli.commands.resize import resize
lazy from zkcoord.cli.commands.serve import serve
lazy from zkcoord.cli.commands.sessions import sessions
lazy from zkcoord.cli.commands.tree import tree
lazy from zkcoord.cli.commands.why import deadlocks, why
lazy from zkcoord.cli.cron.command import cron
lazy from zkcoord.cli.exporter.command import exporter
lazy from zkcoord.cli.run.command import elect, lock_hold, run
lazy from zkcoord.cli.top.command import top
