# ZooKeeper for trying zkcoord by hand. For development only: no authentication, no persistence beyond the container.
#
#   docker compose up --wait                             three servers: ZKCOORD_HOSTS=127.0.0.1:2181,127.0.0.1:2182,127.0.0.1:2183
#   docker compose --profile single up --wait zk         one server:    ZKCOORD_HOSTS=127.0.0.1:2180
#
# All ports are bound to the loopback interface, since anybody who reaches them may do anything.

x-server: &server
  image: zookeeper:3.9
  restart: unless-stopped
  healthcheck:
    # srvr is answered with "Mode: …" only by a server that serves clients: in an ensemble, one that has a quorum.
    test: ["CMD-SHELL", "echo srvr | nc -w 2 127.0.0.1 2181 | grep -q '^Mode: '"]
    interval: 2s
    timeout: 3s
    retries: 15
    start_period: 5s

x-environment: &environment
  ZOO_4LW_COMMANDS_WHITELIST: "*"
  ZOO_ADMINSERVER_ENABLED: "false"
  # zkcoord opens one session a process: the default of 60 connections an address is too low for a whole test machine.
  ZOO_MAX_CLIENT_CNXNS: "0"
  # What zkcoord assumes by default (see docs/concepts/session-loss.md): a tick of at most 3 s.
  ZOO_TICK_TIME: "2000"

x-ensemble: &ensemble
  <<: *environment
  ZOO_SERVERS: "server.1=zk1:2888:3888;2181 server.2=zk2:2888:3888;2181 server.3=zk3:2888:3888;2181"

services:
  zk1:
    <<: *server
    hostname: zk1
    ports: ["127.0.0.1:2181:2181"]
    environment:
      <<: *ensemble
      ZOO_MY_ID: "1"

  zk2:
    <<: *server
    hostname: zk2
    ports: ["127.0.0.1:2182:2181"]
    environment:
      <<: *ensemble
      ZOO_MY_ID: "2"

  zk3:
    <<: *server
    hostname: zk3
    ports: ["127.0.0.1:2183:2181"]
    environment:
      <<: *ensemble
      ZOO_MY_ID: "3"

  # The one-server service: not started unless asked for.
  zk:
    <<: *server
    hostname: zk
    profiles: ["single"]
    ports: ["127.0.0.1:2180:2181"]
    environment:
      <<: *environment
