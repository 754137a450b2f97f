"""Describe a job's request, and the layouts that its attempts got, for `fofoca job show`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from fofoca.documents import AskedDocument, GangAmountDocument, NodeShareDocument, TaskDocument


def describe_size(request: AskedDocument) -> str:
    gang = request.get("flexible")
    if gang is None:
        ceiling = _amounts({"memory_bytes": request.get("retry_memory_bytes", 0)})
        growth = f", and up to {ceiling} if it runs out of memory" if ceiling else ""
        return f"Each task requests {_amounts(request)}{growth}"
    nodes = gang.get("nodes", 1)
    node_range = _counted(nodes, "node")
    if gang.get("nodes_max", 0) > nodes:
        node_range = f"{nodes} to {gang['nodes_max']} nodes"
    tasks = gang.get("tasks") or gang.get("gpus", 0) * gang.get("tasks_per_gpu", 0)
    if tasks:
        sentences = [f"It requests {_counted(tasks, 'task')} on {node_range}"]
    else:
        sentences = [f"It requests {node_range} with {_counted(gang.get('tasks_per_node', 1), 'task')} each"]
    per_task = gang.get("per_task")
    if task_amounts := _amounts(request if per_task is None else per_task):
        sentences.append(f"Each task requests {task_amounts}")
    if per_task is not None and _amounts(request) != task_amounts:
        sentences.append(f"Each node provides at least {_amounts(request)}")
    if gang.get("gpus"):
        sentences.append(f"The total of GPUs is {gang['gpus']}")
    return ". ".join(sentences)


def describe_layouts(tasks: Sequence[TaskDocument], *, is_array: bool) -> Iterator[str]:
    """Yield a line for each gang that has been placed, and for each task whose memory was raised."""
    for task in tasks:
        if memory_bytes := task.get("raised_memory_bytes"):
            size = _amounts({"memory_bytes": memory_bytes})
            yield f"Task {task['index']} ran out of memory, so its request was raised to {size}"
        if task.get("layout") and task["state"] != "pending":
            title = f"Layout of element {task['index']}" if is_array else "Layout"
            shares = (
                f"{_counted(share['tasks'], 'task')} on {share['node']} ({_amounts(share)})" for share in task["layout"]
            )
            yield f"{title}: {', '.join(shares)}"


def _counted(count: int, noun: str) -> str:
    return f"1 {noun}" if count == 1 else f"{count} {noun}s"


def _amounts(size: AskedDocument | GangAmountDocument | NodeShareDocument) -> str:
    from scheduler.model.resources import format_amount  # slow import that job listings do not need

    basic = {"cpu": size.get("cpu_milli", 0), "memory": size.get("memory_bytes", 0)}
    amounts = [format_amount(name, amount) for name, amount in basic.items() if amount]
    amounts += [f"{count} {name}" for name, count in size.get("extra", {}).items()]
    return ", ".join(amounts)
