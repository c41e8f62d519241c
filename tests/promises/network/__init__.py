"""
The long run ``network``: clients and real servers on a kernel network, where a dead host answers nothing.

Begin with `cells`, which crosses `stores` with `faults` on `hosts`. Each of a store's `clients` runs the `service`,
`history` judges what the services have logged, `sessions` counts what they leave, and `report` prints the tables.

`timeouts` is a second table, for PostgreSQL alone: there, each `probe` does one operation during a fault.
"""
