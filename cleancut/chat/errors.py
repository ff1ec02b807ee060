"""The error with which any part of an endpoint refuses a request."""


class RequestError(Exception):
    """Ends a request with a status, and a text that is safe to show to a visitor."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status
