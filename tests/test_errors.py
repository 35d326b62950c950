"""Formatting an exception as its whole message, or as the one line that names the problem."""

from __future__ import annotations

from magicid.errors import RewardError, cause, error_message


def test_another_librarys_error_is_described_with_its_type() -> None:
    assert error_message(KeyError("file")) == "KeyError: 'file'"
    assert error_message(RewardError("no metric model", "put it there")) == "no metric model — put it there"


def test_the_cause_is_one_line() -> None:
    assert cause(ValueError("")) == "ValueError: no message"
    assert cause(RuntimeError("trace\n\n  out of luck\n")) == "RuntimeError: out of luck"
    assert cause(RewardError("no metric model", "put it there")) == "no metric model"
