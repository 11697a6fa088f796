"""Declaring tasks, and the mistakes that registration catches."""

from __future__ import annotations

import asyncio
import functools
import inspect
import pickle
from collections.abc import Callable, Iterator
from functools import partial
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any
from uuid import UUID

import pytest
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, Schedule, testing
from tests.support.commands import invoke

if TYPE_CHECKING:
    from sqlalchemy.orm import Session as Unresolved


@brooq.Queue().task
async def _Double(number: int) -> int:  # noqa: N802
    """Double it."""
    return 2 * number


def notify(user_id: int) -> None: ...
def takes_nothing() -> None: ...


def variadic(*numbers: int) -> None: ...
def takes_claim(claim: brooq.Claim) -> None: ...
def takes_session(session: Session) -> None: ...
def takes_async_session(session: AsyncSession) -> None: ...
def unresolved(db: Unresolved) -> Unresolved | None: ...
def generator() -> Iterator[None]:
    yield


def test_task_behaves_like_its_function() -> None:
    assert (_Double.topic, _Double.__name__, _Double.__doc__) == ("double", "_Double", "Double it.")
    assert asyncio.run(_Double(2)) == 4
    assert list(inspect.signature(_Double).parameters) == ["number"]
    assert pickle.loads(pickle.dumps(_Double)) is _Double  # noqa: S301
    assert inspect.iscoroutinefunction(_Double)


def test_tasks_by_topic(engine: Engine) -> None:
    queue = brooq.Queue()
    tasks: Any = queue.tasks
    task = queue.task(notify)
    queue.register("low", takes_claim)
    with pytest.raises(brooq.RegistrationError):
        queue.task("notify")(takes_nothing)
    other = queue.copy(engine)
    added = other.task(takes_nothing)

    assert tasks == {"notify": task}
    assert other.tasks == {"notify": task, "takes_nothing": added}
    assert tasks.get("low") is None
    with pytest.raises(KeyError, match="did you mean notify"):
        tasks["notfy"]
    with pytest.raises(TypeError):
        tasks["other"] = task


def test_duplicate_names_both_functions() -> None:
    queue = brooq.Queue()
    queue.task()(notify)

    with pytest.raises(brooq.RegistrationError, match=rf"{__name__}\.notify.*{__name__}\.takes_session"):
        queue.task("notify", transactional=True)(takes_session)


@pytest.mark.parametrize(
    "how", ["other name", *(pytest.param(name, marks=pytest.mark.extended) for name in ("other path", "reload"))]
)
def test_module_that_is_imported_twice(tmp_path: Path, how: str) -> None:
    path, link = tmp_path / "tasks.py", tmp_path / "link.py"
    path.write_text("@queue.task\ndef mail(): ...")
    link.symlink_to(path)

    def load(module: ModuleType, source: Path) -> None:
        vars(module)["queue"] = queue
        SourceFileLoader(module.__name__, str(source)).exec_module(module)

    queue, first = brooq.Queue(), ModuleType("tasks")
    load(first, path)

    with pytest.raises(brooq.RegistrationError, match=r"tasks\.mail was imported twice") as caught:
        load(first if how == "reload" else ModuleType("shop.tasks"), link if how == "other path" else path)
    assert "another topic" not in str(caught.value)


def test_other_duplicates_need_another_topic() -> None:
    def make_task(number: int) -> Callable[[], int]:
        return lambda: number

    for first, second in [(make_task(1), make_task(2)), (notify, notify), (notify, takes_nothing)]:
        queue: Any = brooq.Queue()
        queue.task("t")(first)
        with pytest.raises(brooq.RegistrationError, match="another topic"):
            queue.task("t")(second)


@pytest.mark.parametrize(
    ("function", "transactional", "message"),
    [
        (variadic, False, r"\*numbers"),
        (takes_claim, False, "current_claim"),
        (takes_session, False, "transactional=True"),
        (takes_async_session, True, "must be Session"),
        (notify, True, "must receive the session"),
        (unresolved, False, "'db'.*TYPE_CHECKING"),
        (generator, False, "generator"),
        (partial(notify, 1), False, "not a valid topic"),
    ],
)
def test_invalid_signature(function: Any, transactional: Any, message: str) -> None:
    queue = brooq.Queue()

    with pytest.raises(brooq.RegistrationError, match=message):
        queue.task(transactional=transactional)(function)
    assert not queue.topics


def test_session_and_result_may_have_unresolved_annotations() -> None:
    assert brooq.Queue().task(transactional=True)(unresolved).job().payload == {}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"max_retries": 3}, "did you mean max_attempts"),
        ({"max_attempts": 0}, "at least 1"),
        ({"priority": 9}, "between -2 and 2"),
        ({"delay": "soon"}, "delay"),
        ({"idempotency_key": "{userid}"}, "did you mean user_id"),
        ({"idempotency_key": "{user_id"}, "not a format string"),
        ({"idempotency_key": 5}, "must be a string"),
        ({"concurrency_key": "{user_id}"}, "key_concurrency"),
    ],
)
def test_invalid_option(options: dict[str, Any], message: str) -> None:
    with pytest.raises(brooq.ConfigError, match=message):
        brooq.Queue().task(**options)(notify)


def test_handler_with_ordinary_arguments_points_to_task() -> None:
    queue: Any = brooq.Queue()

    for function in (notify, lambda to, subject: None):
        with pytest.raises(brooq.RegistrationError, match=r"@queue\.task"):
            queue.handler("t")(function)
    with pytest.raises(brooq.ConfigError, match="did you mean max_attempts"):
        queue.register("t", takes_claim, max_retries=3)


def test_undecorated_function_is_not_a_topic() -> None:
    with pytest.raises(brooq.InvalidJob, match=r"takes_nothing.*@queue\.task"):
        brooq.Job(takes_nothing)  # type: ignore[arg-type]


def take_int(a: int) -> None: ...


def take_float(a: float) -> None: ...


def take_str(a: str) -> None: ...


def take_uuid(a: UUID) -> None: ...


def take_strs(**kwargs: str) -> None: ...


@pytest.mark.parametrize(
    ("function", "hook", "problem"),
    [
        (lambda a, b=1: None, lambda b=2, a=1, c=3: None, None),
        (lambda a, **kwargs: None, lambda **kwargs: None, None),
        (take_int, take_float, None),
        (take_uuid, take_str, None),
        (lambda a, b=1: None, lambda a: None, "add the parameter 'b'"),
        (lambda a, **kwargs: None, lambda a: None, r"add \*\*kwargs"),
        (lambda a=1: None, lambda a: None, "the argument 'a', so give it a default"),
        (take_int, take_uuid, "annotate 'a' with int instead of UUID"),
        (take_int, take_strs, "annotate 'a' with int instead of str"),
    ],
)
def test_hook_must_accept_the_arguments(function: Any, hook: Any, problem: str | None) -> None:
    queue, hook = brooq.Queue(), brooq.Queue().task("hook")(hook)
    if problem is None:
        queue.task("t", on_failure=hook)(function).using(on_failure=hook)
        return
    with pytest.raises(brooq.RegistrationError, match=f"'hook' does not accept the arguments of 't': .*{problem}"):
        queue.task("t", on_failure=hook)(function)
    with pytest.raises(brooq.InvalidJob, match=problem):
        queue.task("t", on_failure="hook")(function).using(on_failure=hook)


@pytest.mark.parametrize("value", ["Not a topic", notify])
def test_invalid_hook_is_rejected(value: Any) -> None:
    attempts: list[Callable[[], object]] = [
        lambda: Job("t", on_failure=value),
        lambda: setattr(Job("t"), "on_failure", value),
        lambda: Schedule("s", "t", every="1s", on_failure=value),
        lambda: brooq.Queue().task(notify).using(on_failure=value),
    ]
    for attempt in attempts:
        with pytest.raises(brooq.InvalidJob, match="invalid on_failure"):
            attempt()
    with pytest.raises(brooq.ConfigError, match="invalid on_failure"):
        brooq.Queue().task(on_failure=value)(notify)


def test_concurrency_is_known(caplog: pytest.LogCaptureFixture) -> None:
    keywords: Any = {"concurrency": 4}

    with pytest.raises(brooq.ConfigError, match="did you mean workers"):
        brooq.Config(**keywords)
    with pytest.raises(TypeError, match=r"Config.*did you mean workers"):
        brooq.Queue(**keywords)
    with pytest.raises(brooq.ConfigError, match="did you mean global_concurrency or local_concurrency"):
        brooq.Queue().task(**keywords)(notify)
    brooq.Config.from_env({"QUEUE_CONCURRENCY": "4"})
    assert "did you mean QUEUE_WORKERS" in caplog.text
    assert "did you mean --workers" in invoke("run", "shop:queue", "--concurrency=4").err


def test_sync_decorator_around_an_async_task_is_named(engine: Engine) -> None:
    def timed(function: Any) -> Any:
        return functools.wraps(function)(lambda *args: function(*args))  # noqa: PLW0108

    async def ordinary() -> None: ...

    async def transactional(session: AsyncSession) -> None: ...

    queue = brooq.Queue(engine)
    task = queue.task(timed(ordinary))

    with testing.rolled_back(queue) as session:
        assert "timed turns" in str(testing.run_job(session, queue, task.job()).error)
    with pytest.raises(brooq.RegistrationError, match="timed turns"):
        queue.task(transactional=True)(timed(transactional))


class Mailer:
    def send(self, to: str) -> None: ...
    def choose(self, cls) -> None: ...  # type: ignore[no-untyped-def]
    def handle(self, claim: Any) -> None: ...

    @classmethod
    def create(cls: type[Mailer], to: str) -> None: ...

    @staticmethod
    def grade(cls) -> None: ...  # type: ignore[no-untyped-def]  # noqa: PLW0211


def test_method_is_refused_unless_it_is_bound() -> None:
    def enroll(cls) -> None: ...  # type: ignore[no-untyped-def]

    class_method = vars(Mailer)["create"]
    for method in (Mailer.send, functools.cache(Mailer.send), class_method, class_method.__func__):
        with pytest.raises(brooq.RegistrationError, match=r"is a method.*bound method"):
            brooq.Queue().task(method)
    with pytest.raises(brooq.RegistrationError, match="is a method"):
        brooq.Queue().register("t", Mailer.handle, transactional=True)

    accepted: list[Any] = [Mailer().send, Mailer().choose, Mailer.create, Mailer.grade, enroll]
    for function in [*accepted, partial(Mailer.send, Mailer())]:
        brooq.Queue().task("t")(function).job("ada")
    brooq.Queue().task(injected="self")(Mailer.send)
