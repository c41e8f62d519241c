from django.core.mail import mail_admins
from zkcoord.recipes import SlotEnd


def alert(end: SlotEnd) -> None:
    if end.outcome != "done":
        mail_admins(f"{end.path} has {end.outcome}", f"Run {end.slot}, attempt {end.attempt}: {end.error!r}")
