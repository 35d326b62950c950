"""Explains why a server's certificate was rejected."""

from __future__ import annotations

import re

from magicid.utils._causes import causes

# Libraries wrap the ssl module's error in their own types, but all of them keep OpenSSL's text.
_REJECTION = re.compile(r"certificate verify failed: (.+?)\.? \(_ssl")


def certificate_advice(error: BaseException | None) -> str:
    """Return the action if a rejected certificate caused an error, and otherwise ""."""
    for cause in causes(error, with_context=True):
        if rejection := _REJECTION.search(str(cause)):
            return (
                f"the server's certificate was rejected ({rejection[1]}): correct it, or for a private CA, set "
                "SSL_CERT_FILE, AWS_CA_BUNDLE and REQUESTS_CA_BUNDLE to the path of its bundle"
            )
    return ""
