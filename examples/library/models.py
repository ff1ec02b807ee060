"""Two small models that run on a CPU. They are downloaded when first used, about 350 MB."""

from functools import cache
from threading import Lock
from typing import Any

import numpy as np
from transformers import pipeline

_pipeline = cache(pipeline)
_busy = Lock()  # steps run in threads, and a pipeline serves one at a time


def _run(task: str, model: str, given: object, **options: object) -> Any:
    with _busy:
        return _pipeline(task, model)(given, **options)


def embed(sentences: list[str]) -> np.ndarray:
    """One row of length 1 for each sentence."""
    found = _run("feature-extraction", "sentence-transformers/all-MiniLM-L6-v2", sentences)
    rows = np.array([np.mean(tokens[0], axis=0) for tokens in found], np.float32)
    return rows / np.linalg.norm(rows, axis=1, keepdims=True)


def write(question: str, facts: list[str]) -> str:
    prompt = "\n".join(["Facts:", *facts, "", f"{question} Answer in one full sentence, from the facts alone."])
    chat = [{"role": "user", "content": prompt}]
    found = _run("text-generation", "HuggingFaceTB/SmolLM2-135M-Instruct", chat, max_new_tokens=30, temperature=0.3)
    return found[0]["generated_text"][-1]["content"].strip()
