"""LangGraph's checkpointer: conversations pause for an approval, and resume through another node.

The checkpointer finds a thread's checkpoints and their pending writes with FT.SEARCH.
"""

import itertools
import operator
from collections.abc import Callable
from typing import Annotated, TypedDict, TypeVar

import job
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.redis import RedisSaver
from langgraph.graph import START, StateGraph
from langgraph.graph.state import CompiledStateGraph
from langgraph.types import Command, interrupt
from redis import RedisError
from redisvl.exceptions import RedisVLError

THREADS = 12

Result = TypeVar("Result")


class State(TypedDict):
    steps: Annotated[list[str], operator.add]


def retry(step: Callable[[], Result]) -> Result:
    """Repeats a step that fails while nodes are killed. A wrong result is never repeated."""
    results: list[Result] = []

    def has_succeeded() -> bool:
        try:
            results.append(step())
        except (RedisError, RedisVLError) as why:
            if not job.SECONDS:
                raise
            print(f"a step is repeated: {type(why).__name__}: {why}")
        return bool(results)

    if not job.until(has_succeeded):
        raise TimeoutError("a step has failed until its deadline")
    return results[0]


def connect(port: int) -> tuple[RedisSaver, CompiledStateGraph]:
    saver = RedisSaver(job.url(port))
    saver.setup()
    graph = StateGraph(State)
    graph.add_node("draft", lambda _: {"steps": ["draft"]})
    graph.add_node("approve", lambda _: {"steps": [interrupt("send it?")]})
    graph.add_node("send", lambda _: {"steps": ["send"]})
    graph.add_edge(START, "draft").add_edge("draft", "approve").add_edge("approve", "send")
    return saver, graph.compile(checkpointer=saver)


def start_thread(number: int) -> RunnableConfig:
    """Runs a new thread up to its approval. A failed attempt leaves a thread that is not used."""
    thread: RunnableConfig = {"configurable": {"thread_id": f"user-{number}@{next(attempts)}.org"}}
    first.invoke({"steps": [f"ask {number}"]}, thread, durability="sync")
    return thread


def resume_thread(thread: RunnableConfig) -> list[str]:
    """Runs a thread to its end, from wherever a failed attempt has left it."""
    return second.invoke(Command(resume="yes"), thread, durability="sync")["steps"]


def converse(number: int) -> RunnableConfig:
    thread = retry(lambda: start_thread(number))
    paused = retry(lambda: second.get_state(thread))
    job.check(f"paused {number}", paused.values, {"steps": [f"ask {number}", "draft"]})
    job.check(f"question {number}", [one.value for one in paused.interrupts], ["send it?"])
    steps = retry(lambda: resume_thread(thread))
    job.check(f"resumed {number}", steps, [f"ask {number}", "draft", "yes", "send"])
    return thread


def saved_steps(thread: RunnableConfig, **filters: object) -> list[int]:
    """The step numbers of a thread's checkpoints, newest first."""
    found = retry(lambda: list(saver.list(thread, **filters)))
    return [checkpoint.metadata["step"] for checkpoint in found]


attempts = itertools.count()
saver, first = retry(lambda: connect(job.PORT))
_, second = retry(lambda: connect(job.OTHER_PORT))
threads = [converse(number) for number in job.paced(THREADS)]
for number, thread in enumerate(threads):
    # A step whose checkpoint was saved without a reply is saved again.
    steps = saved_steps(thread)
    history = list(dict.fromkeys(steps)) if job.SECONDS else steps
    job.check(f"history {number}", history, [3, 2, 1, 0, -1])
job.check("filter", saved_steps(threads[0], filter={"source": "input"}), [-1])
job.check("limit", saved_steps(threads[0], limit=1), [3])
retry(lambda: saver.delete_thread(threads[0]["configurable"]["thread_id"]))
job.check("deleted", saved_steps(threads[0]), [])
job.check("not deleted", saved_steps(threads[1], limit=1), [3])
job.finish()
