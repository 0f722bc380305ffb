"""HTTP's `Retry-After` header (RFC 9110, section 10.2.3)."""

import sys


def parse_retry_after(text: str) -> float | None:
    """Returns the seconds from now that a number or a date asks for; None if the text is neither.

    The caller limits the result: a server may ask for any time, as a certificate authority does for days.
    """
    # Slow to import, and most daemons never need it.
    from urllib3 import Retry
    from urllib3.exceptions import InvalidHeader

    try:
        return Retry(retry_after_max=sys.maxsize).parse_retry_after(text)
    except InvalidHeader, ValueError:
        return None
