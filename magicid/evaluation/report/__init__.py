"""Builds a run's report as one self-contained HTML file."""

from magicid.evaluation.report.build import build_report

__all__ = ["build_report"]
