"""
The parts of `zkcoord.recipes.DoubleBarrier`. Begin with `rounds`, which has the *record*: the barrier znode's data.

A *member* is one participant. In a *round*, a fixed number of members enter together, work, and leave together.

1. A member creates the ephemeral child ``m-ID``, which shows that it is alive (`member_async`).
2. It announces that it wants to enter, and waits.
3. A member that finds enough others writes into the record that the round has begun, and with whom.
4. After its work, each member announces that it wants to leave, and waits.
5. The last one writes that the round has ended. A member that times out, or finds that another has died before step 4,
   writes that the round is broken. Each write checks the record's version, so a round has one outcome.
6. Each member reads the outcome, and deletes its child.

Steps 2 and 4 have two protocols:

- The *record protocol*, for up to 30 members: each writes itself into the record, and watches all the others
  (`record_protocol_async`).
- The *node protocol*, for more: each creates a child, its *ticket*, and watches the record and at most one other
  member. Only the first leaver watches them all (`node_protocol_async`). Tickets need the permission DELETE. A member
  that lacks it uses the record protocol at any count.
"""
