#!/bin/sh
# The entry point on every host. First name the crontab's jobs, once, and commit the result:
#
#     zkcoord cron --convert /backups crontab > jobs.cron
#
# `./start.sh` runs those jobs. Any other arguments go to zkcoord, as in `./start.sh exporter /backups`.
set -eu
cd "$(dirname "$0")"

export ZKCOORD_HOSTS="${ZKCOORD_HOSTS:-zk1:2281,zk2:2281,zk3:2281}"
export ZKCOORD_TLS=1 ZKCOORD_CA=tls/ca.pem ZKCOORD_CERTFILE=tls/client.crt ZKCOORD_KEYFILE=tls/client.key

# --on-end for all jobs: one message for each run, from the host that records its end.
export ZKCOORD_RUN_ON_END='curl -fsS -X POST "$MONITOR?job=$ZKCOORD_JOB&slot=$ZKCOORD_SLOT&outcome=$ZKCOORD_OUTCOME"'

[ $# -gt 0 ] || set -- cron jobs.cron
exec zkcoord "$@"
