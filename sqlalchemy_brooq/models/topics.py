"""A task can be passed wherever a topic is expected. This lets the modules below `tasks` recognize one."""

from __future__ import annotations

from typing import Any, TypeAlias


class HasTopic:
    """The base class of `Task` and `JobFactory`. Wherever a topic is expected, such an object stands for its topic."""

    topic: str
    """The topic of the jobs."""

    def _tick_payload(self, payload: Any) -> dict[str, Any]:
        """Return the payload for a schedule with the arguments in *payload*, or raise what ``job()`` would."""
        raise NotImplementedError

    def _tick_keywords(self, payload: Any, on_failure: TopicLike | None) -> dict[str, Any]:
        """Return the keyword arguments of `Job` for the ticks of a schedule with *payload*, or raise `InvalidJob`."""
        raise NotImplementedError


TopicLike: TypeAlias = str | HasTopic


def topic_of(topic: TopicLike) -> str:
    """Return *topic*, or the topic of a task."""
    return topic.topic if isinstance(topic, HasTopic) else topic
