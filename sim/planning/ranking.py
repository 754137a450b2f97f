"""Rank placement policies by their waits on one history, and state which differences are noise."""

from collections.abc import Mapping

from sim.planning.compare import ClusterComparison
from sim.planning.compare_report import CHANGE_COLUMNS, Advice, Table, change_cells, comparison_document
from sim.planning.verdict import verdict_of
from sim.results.measures import format_wait


def rank_placements(current: ClusterComparison, others: Mapping[str, ClusterComparison]) -> Advice:
    """Compare each policy with the current one. The best one shortens a wait clearly, and harms no partition."""
    trials = {name: other.relative_to(current) for name, other in others.items()}
    trials = dict(sorted(trials.items(), key=lambda pair: pair[1].figures["mean_wait_s"].after))
    policy = current.future.config.policy
    rows = []
    winners = []
    for name, trial in trials.items():
        wait = trial.figures["mean_wait_s"]
        clear = [group for group in trial.groups if group.kind == "partition" and group.wait_s.is_clear]
        gains = [group.name for group in clear if group.wait_s.difference < 0]
        losses = [group.name for group in clear if group.name not in gains]
        is_better = wait.difference < 0 if wait.is_clear else bool(gains)
        if is_better and not (losses or trial.lost.jobs):
            winners.append(name)
        rows.append([name, *change_cells(wait, format_wait)[1:], ", ".join(gains) or "-", ", ".join(losses) or "-"])
    best = trials[winners[0]] if winners else current.relative_to(current)
    verdict = verdict_of(best)
    answer = [f"Keep {policy}. No other policy shortens a wait by more than the noise without harming a partition."]
    if winners:
        ties = [name for name in winners[1:] if not trials[name].relative_to(best).figures["mean_wait_s"].is_clear]
        noise = [f"Its lead over {', '.join(ties)} is within the noise."] if ties else []
        answer = [f"Use {winners[0]} instead of {policy}.", *verdict.groups, *verdict.answer, *noise]
    verdict = verdict._replace(groups=(), answer=answer)
    question = "Which placement policy gives the shortest waits?"
    columns = ("", "mean wait", *CHANGE_COLUMNS[2:], "partitions that gain", "partitions that lose")
    ranking = [{"policy": name, **comparison_document(trial)} for name, trial in trials.items()]
    document = {"question": question, "recommended": winners[0] if winners else policy, "ranking": ranking}
    table = Table(f"Compared with {policy}", columns, rows)
    return Advice(best, question, verdict, [f"{question} {verdict.text}"], [table], document)
