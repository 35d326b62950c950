"""Supports a sign-on proxy, which authenticates a browser by its cookie and may add an API key to its requests."""

from __future__ import annotations

from starlette.datastructures import Headers

from magicid.utils.terminal import escape_controls
from serve.api.errors import ApiError
from serve.settings import ServeSettings

_MAX_USER_LENGTH = 254  # The longest e-mail address.


def read_user(headers: Headers, settings: ServeSettings) -> str | None:
    """Return the user whom the `user_header` names, as one printable line. Return None if there is none."""
    values = headers.getlist(settings.user_header) if settings.user_header else []
    if not values:
        return None
    # A proxy that keeps the client's own header adds its value after it. Starlette decodes headers as Latin-1.
    user = values[-1].encode("latin-1").decode(errors="backslashreplace")
    return escape_controls(user.strip())[:_MAX_USER_LENGTH] or None


def reject_other_sites(method: str, headers: Headers, settings: ServeSettings) -> None:
    """Raise ApiError (403) if another site's request may have got its API key through the user's cookie.

    Programs name no site, and a page that sends its own key sends no cookie, so both pass. A cookie counts even without
    `user_header`, because a proxy can add the key without naming its user. Without a user, GET and HEAD pass, because
    they change nothing, and an app that relays its pages' `<video>` requests passes its own cookie on.
    """
    has_cookie = "cookie" in headers
    has_user = read_user(headers, settings) is not None
    if method in ("GET", "HEAD") and not has_user:
        return
    if headers.get("origin") in settings.allowed_origins.split(","):
        uses_sign_on = has_cookie and has_user  # The operator trusts this site, but it may not act as the user.
    else:
        uses_sign_on = has_cookie or has_user
    if uses_sign_on and _is_from_other_site(headers):
        message = "another site may not call the API with the user's cookie: send your own API key, without cookies"
        raise ApiError(403, "cross_site_request", message)


def _is_from_other_site(headers: Headers) -> bool:
    if site := headers.get("sec-fetch-site"):
        return site not in ("same-origin", "none")
    # Over plain HTTP, browsers send only `Origin`. A proxy may have changed `Host`, so the endpoint's pages also send a
    # header that no other site can add without a CORS preflight.
    if "origin" not in headers or "x-magicid-page" in headers:
        return False
    return headers["origin"].partition("://")[2] not in (headers.get("host"), headers.get("x-forwarded-host"))
