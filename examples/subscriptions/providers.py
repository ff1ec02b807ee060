"""Fakes of the bank and the mail server. Pass `token` on to the real ones, as their idempotency key."""

declined_cards = {"subscription/bob", "subscription/cy"}


async def charge(customer: str, cents: int, *, token: str) -> bool:
    """Return whether the card was accepted. An outage of the bank would raise instead, and be retried."""
    is_accepted = customer not in declined_cards
    print(f"  bank: {cents} from {customer}: {'paid' if is_accepted else 'declined'}", flush=True)
    return is_accepted


async def mail(customer: str, text: str, *, token: str) -> None:
    print(f"  mail to {customer}: {text}", flush=True)
