"""
Creates and adapts clients of kazoo, the library through which zkcoord talks to ZooKeeper. Begin with `client`.

- `client` checks a coordinator's arguments and creates its client, with a `handler` and a `log`. `environment` reads
  such arguments from variables, and `credentials` parses logins and ACLs. `tls` and `pem` set up encryption.
- `new_acl` chooses the ACL of new znodes, and `identities` estimates how long the client's names in an ACL are.
- `servers` orders the hosts, `addresses` looks them up, and `admission` paces the attempts to connect.
- `records` groups kazoo's exceptions, and adds a request that kazoo lacks.
- `private` wraps kazoo's private names. It replaces the method that queues a request, also on a client that the program
  has created, because that method can block and swallows Ctrl-C.
- `compatibility` checks those names before the first coordinator, and runs `self_test` on an untested release of kazoo.
"""
