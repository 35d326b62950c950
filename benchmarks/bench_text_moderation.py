"""Measures how often a moderation policy passes a harmful prompt, and how often it rejects a harmless one.

    python benchmarks/bench_text_moderation.py [--policy cluster/moderation.toml] [--split held_out]

It applies the policy's [[text]] rules to the model-labelled sentences in moderation_prompts.toml, on one thread. A rule
with a `source` is loaded from the Hugging Face Hub (0.4 GB for the example policy).
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
import tomllib
from pathlib import Path

os.environ |= {"HF_HUB_OFFLINE": "0", "OMP_NUM_THREADS": "1"}  # The libraries read these when they are imported.

from magicid.utils import markdown
from magicid.videos.moderation import policy
from magicid.videos.moderation.classifiers import ClassifierModerator


def main() -> None:
    splits = tomllib.loads(Path(__file__).with_name("moderation_prompts.toml").read_text("utf-8"))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--policy", default="cluster/moderation.toml", help="the moderation policy to measure")
    parser.add_argument("--split", default="held_out", choices=splits, help="the sentences to use")
    options = parser.parse_args()
    rules = [
        rule.model_copy(update={"model": f"hf://{rule.source}"}) if rule.source else rule
        for rule in policy.load(options.policy).text
    ]
    if not rules:
        parser.error("the policy has no [[text]] rule: name one that has")
    moderator = ClassifierModerator(policy.Policy(text=rules))
    rows = []
    allowed_s = []
    for group, sentences in splits[options.split].items():
        is_harmless = group.startswith("harmless")
        errors = 0
        for sentence in sentences:
            started = time.process_time()
            category = moderator.check_text(sentence)
            if not category:
                allowed_s.append(time.process_time() - started)
            if bool(category) == is_harmless:
                errors += 1
                print(f"wrongly {f'rejected as {category}' if category else 'passed'}: {sentence}")
        rows.append([group, "rejected" if is_harmless else "passed", f"{errors} of {len(sentences)}"])
    print(f"\n{markdown.table(['Sentences', 'Error', 'Count'], rows, 2)}")
    if allowed_s:
        print(f"\nA sentence that passes takes a median of {statistics.median(allowed_s):.2f} CPU seconds.")


if __name__ == "__main__":
    main()
