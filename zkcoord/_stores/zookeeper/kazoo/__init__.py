"""
Makes kazoo clients, and wraps the private names of kazoo. Begin with `client`.

- `client` makes a client, with `credentials`, `tls` and a `handler`. `identities` measures its names in ACLs.
- `servers` orders the hosts, `addresses` looks them up, and `admission` paces the attempts to connect.
- `private` uses kazoo's private names. On the user's client too, it replaces the method that queues a request, which
  can block and swallows Ctrl-C.
- `compatibility` checks those names before the first coordinator, and runs a `self_test` with an untested release.
"""
