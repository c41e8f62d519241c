"""
Checks whether a Celery app learns that its broker has received a task. No I/O.

As soon as the send of a unique task returns, other calls with the same key rely on that task, and queue nothing. By
default, Celery does not wait for an AMQP broker to confirm a message, so the send of a refused or lost message returns
too. Celery's ``confirm_publish`` cures that for every way to send. It slows all tasks of the app, so the program has to
choose it.
"""

from typing import Any

from zkcoord._runtime.signals import ignoring_errors

NO_CONFIRMS = (
    "a unique task on an AMQP broker needs confirm_publish, since a message that the broker refuses or loses would"
    " block its key until unique_ttl expires: set Celery's broker_transport_options = {'confirm_publish': True},"
    " or set it to False to accept that"
)


def lacks_confirm_setting(app: Any) -> bool:
    """Return whether the app sends to an AMQP broker, and has set ``confirm_publish`` to neither True nor False."""
    # If the broker's URL or driver is unusable, the send reports that, unless a test has replaced the send.
    with ignoring_errors():
        connection = app.connection_for_write()  # it only holds the settings, and is never opened
        is_amqp = connection.get_transport_cls().driver_type == "amqp"
        return is_amqp and connection.transport_options.get("confirm_publish") is None
    return False
