"""Database rows from before the safeguards existed."""

from __future__ import annotations

IDENTITY = "enrolled-0123456789abcdef"
ROWS = {
    "tenants": {"name": "t", "key_prefix": "p", "key_salt": b"s", "key_hash": b"h", "admin": False, "weight": 1.0}
    | {"max_open": 3, "requests_per_minute": 60, "tokens": 60.0, "tokens_at": 0.0},
    "usage": {"tenant": "t", "day": "2026-01-02", "videos": 3, "gpu_seconds": 4.5},
    "enrolments": {"identity_id": IDENTITY, "tenant": "t", "name": "Ada", "name_key": "ada", "class_word": "woman"}
    | {"consent_status": "granted", "consent": "form-1", "status": "ready", "in_queue": False}
    | dict.fromkeys(("consent_sequence", "revision", "progress", "created_at", "attempts", "retry_at"), 1)
    | {"charged_seconds": 2.0, "earlier_seconds": 0.0},
    "enrolment_photos": {"identity_id": IDENTITY, "name": "1.jpg", "uri": "uploads/1", "sha256": "a" * 64, "size": 1}
    | {"caption": "", "fingerprint": "", "created_at": 1.0},
}
