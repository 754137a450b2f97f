"""Caches each home's last answer about its jobs, so that a list is complete while a home is away.

Clients such as Slurm's take a job that is missing in the list for one that has ended. A home that restarts must not
mislead them.
"""

from __future__ import annotations

from collections import Counter, OrderedDict

import msgspec

ANSWERS_BYTES_MAX = 32 << 20
QUESTIONS_BYTES_MAX = 8 << 20
"""A client that asks for single jobs asks a different question for each."""
ENTRY_BYTES = 400
"""The size of a stored question beside its own text."""

_encode = msgspec.msgpack.Encoder(order="deterministic").encode


class LastAnswers:
    """Each home's newest answer to each question.

    When there are too many, the user with most of them loses the least recently used one.
    """

    def __init__(self, bytes_max: int = ANSWERS_BYTES_MAX, questions_bytes_max: int = QUESTIONS_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._questions_bytes_max = questions_bytes_max
        self._answers: dict[str, OrderedDict[bytes, bytes]] = {}
        self._answer_bytes: Counter[str] = Counter()
        self._question_bytes: Counter[str] = Counter()

    def keep(self, home: str, question: object, answer: bytes, asker: str = "") -> None:
        """Remember an answer, in place of the former one."""
        key = _encode((home, question))
        self._drop(asker, key)
        self._answers.setdefault(asker, OrderedDict())[key] = answer
        self._answer_bytes[asker] += len(answer)
        self._question_bytes[asker] += ENTRY_BYTES + len(key)
        while self._answer_bytes.total() > self._bytes_max:
            self._drop_oldest(self._answer_bytes)
        while self._question_bytes.total() > self._questions_bytes_max:
            self._drop_oldest(self._question_bytes)

    def recall(self, home: str, question: object, asker: str = "") -> bytes | None:
        """Return the last answer, None if there is none (any more)."""
        answers, key = self._answers.get(asker, OrderedDict()), _encode((home, question))
        if key in answers:
            answers.move_to_end(key)
        return answers.get(key)

    def _drop_oldest(self, of: Counter[str]) -> None:
        asker = of.most_common(1)[0][0]
        self._drop(asker, next(iter(self._answers[asker])))

    def _drop(self, asker: str, key: bytes) -> None:
        answers = self._answers.get(asker, OrderedDict())
        if key not in answers:
            return
        self._answer_bytes[asker] -= len(answers.pop(key))
        self._question_bytes[asker] -= ENTRY_BYTES + len(key)
        if not answers:
            del self._answers[asker], self._answer_bytes[asker], self._question_bytes[asker]
