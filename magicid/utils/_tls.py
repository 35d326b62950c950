"""Explains why a server's certificate was rejected."""

from __future__ import annotations

import re

# Libraries wrap the ssl module's error in their own types, but all of them keep OpenSSL's text.
_REJECTION = re.compile(r"certificate verify failed: (.+?)\.? \(_ssl")


def certificate_advice(error: BaseException | None) -> str:
    """Return the action if a rejected certificate caused an error, and otherwise ""."""
    while error is not None:
        if rejection := _REJECTION.search(str(error)):
            return (
                f"the server's certificate was rejected ({rejection[1]}): correct it, or for a private CA, set "
                "SSL_CERT_FILE, AWS_CA_BUNDLE and REQUESTS_CA_BUNDLE to the path of its bundle"
            )
        error = error.__cause__ or error.__context__
    return ""
