"""Exports OpenTelemetry traces: one per identity and driver process, with a span for each stage.

Tracing is off unless OTEL_EXPORTER_OTLP_ENDPOINT or OTEL_EXPORTER_OTLP_TRACES_ENDPOINT is set.
The exporter comes with the extra `tracing`. OTEL_EXPORTER_OTLP_HEADERS, OTEL_SERVICE_NAME,
OTEL_RESOURCE_ATTRIBUTES and OTEL_TRACES_SAMPLER are honoured. Spans are sent as protobuf over HTTP.

    identity                      magicid.run, magicid.identity, magicid.owner, magicid.state, magicid.adapter
    ├── check, photo clips, sft   magicid.stage, magicid.attempts
    └── ...
"""

from __future__ import annotations

import os

from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF
from opentelemetry.trace import Span, Status, StatusCode, set_span_in_context

from magicid import storage
from magicid.errors import MagicIDError
from magicid.utils import extras

_SWITCHES = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")


class Traces:
    """Holds the open spans of the running identities.

    Args:
        provider: the tracer provider that exports the spans.
    """

    def __init__(self, run: str, provider: TracerProvider) -> None:
        self._run = storage.public_name(run)
        self._provider = provider
        self._tracer = provider.get_tracer("magicid")
        self._roots: dict[str, Span] = {}
        self._stages: dict[str, tuple[str, Span]] = {}

    def begin(self, identity_id: str, owner: str) -> None:
        """Start an identity's root span."""
        attributes = {"magicid.run": self._run, "magicid.identity": identity_id, "magicid.owner": owner}
        self._roots[identity_id] = self._tracer.start_span("identity", attributes=attributes)

    def stage(self, identity_id: str, stage: str) -> None:
        """Start a span for the identity's current stage, unless that stage's span is already open."""
        root = self._roots.get(identity_id)
        known = self._stages.get(identity_id)
        if root is None or (known is not None and known[0] == stage):
            return
        self._end_stage(identity_id)
        span = self._tracer.start_span(stage, set_span_in_context(root), attributes={"magicid.stage": stage})
        self._stages[identity_id] = (stage, span)

    def attempts(self, identity_id: str, stage: str, attempts: int) -> None:
        """Record the number of attempts on the span of the identity's current stage."""
        name, span = self._stages.get(identity_id, ("", None))
        if span is not None and name == stage:
            span.set_attribute("magicid.attempts", attempts)

    def end(self, identity_id: str, state: str, problem: str | None = None, adapter: str | None = None) -> None:
        """End an identity's trace with its ledger state. A `problem` marks the stage and root spans as errors."""
        root = self._roots.pop(identity_id, None)
        if root is None:
            return
        root.set_attribute("magicid.state", state)
        if adapter:
            root.set_attribute("magicid.adapter", adapter)
        if problem:
            for span in (root, *(span for _, span in [self._stages.get(identity_id, ("", root))])):
                span.set_status(Status(StatusCode.ERROR, problem))
        self._end_stage(identity_id)
        root.end()

    def _end_stage(self, identity_id: str) -> None:
        _, span = self._stages.pop(identity_id, ("", None))
        if span is not None:
            span.end()

    def close(self) -> None:
        """End all open traces as interrupted, and flush the exporter."""
        for identity_id in list(self._roots):
            self.end(identity_id, "interrupted")
        self._provider.shutdown()


def provider() -> TracerProvider:
    """Return a tracer provider configured from the environment. It samples nothing if tracing is off.

    Raises:
        MagicIDError: tracing is on and the exporter is not installed.
    """
    if not any(os.environ.get(name) for name in _SWITCHES) or os.environ.get("OTEL_SDK_DISABLED", "").lower() == "true":
        return TracerProvider(sampler=ALWAYS_OFF)
    try:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    except ImportError as error:
        switch = next(name for name in _SWITCHES if os.environ.get(name))
        raise MagicIDError(
            f"{switch} asks for traces, and {error.name} is not installed",
            f"{extras.install('tracing')}, or unset the variable",
        ) from error
    attributes = {} if os.environ.get("OTEL_SERVICE_NAME") else {"service.name": "magicid"}
    tracer_provider = TracerProvider(resource=Resource.create(attributes))
    tracer_provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    return tracer_provider
