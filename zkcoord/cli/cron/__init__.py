"""`zkcoord cron`: runs a crontab on each host, so that each line runs on one of them. Begin with `command`."""
