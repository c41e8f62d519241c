"""
The commands that hold a lock: ``run``, ``elect`` and ``lock-hold``. Begin with `command`.

`supervisor` is a second process, which starts the user's command and terminates it in time even if the first one dies.
`shell_line` passes a signal to the commands of a shell line, which `processes` finds.
"""
