"""Compare `Releases` and `Profile` with naive lists and sums."""

import itertools
import random
from math import inf

import pytest

from sim.replay.availability import Profile, Releases


@pytest.mark.parametrize("seed", range(5))
def test_expected_capacity_releases_match_sorted_list_model(seed: int) -> None:
    rng = random.Random(seed)
    releases = Releases()
    plain = []
    now = 0
    for _ in range(2000):
        action = rng.random()
        if action < 0.6 or not plain:
            entry = (now + rng.randrange(1, 900), rng.randrange(1, 9))
            plain.append(entry)
            releases.add(*entry)
        elif action < 0.9:
            entry = plain.pop(rng.randrange(len(plain)))
            releases.remove(*entry)
        else:
            now += rng.randrange(40)
            assert releases.expire(now) == sum(amount for time, amount in plain if time <= now), f"seed {seed}"
            plain = [entry for entry in plain if entry[0] > now]
        wanted = rng.randrange(1, 2000)
        times = sorted({time for time, _ in plain})
        sums = [
            (time, sum(amount for release_time, amount in plain if release_time <= time))
            for time in times[:1] + times[-1:]
        ]
        assert releases.next_s == (times[0] if times else inf)
        earliest_s, total = releases.earliest(wanted)
        assert total == sum(amount for time, amount in plain if time <= earliest_s), f"seed {seed}"
        assert (earliest_s == inf) == (not sums or sums[-1][1] < wanted)
        if earliest_s < inf:
            assert sum(amount for time, amount in plain if time < earliest_s) < wanted <= total
    assert sum(amount for _, amount in releases.items()) == sum(amount for _, amount in plain)


def test_removing_unknown_capacity_release_raises_key_error() -> None:
    releases = Releases()
    with pytest.raises(KeyError):
        releases.remove(3, 1)
    releases.add(5, 1)
    with pytest.raises(KeyError):
        releases.remove(3, 1)


@pytest.mark.parametrize("seed", range(5))
def test_availability_profile_matches_per_second_array_model(seed: int) -> None:
    rng = random.Random(seed)
    profile = Profile(0, 10)
    plain = [10] * 400
    for _ in range(400):
        need = rng.randrange(1, 11)
        length = rng.randrange(1, 30)
        fitting = (at for at in range(300) if min(plain[at : at + length]) >= need)
        start = profile.earliest(need, length)
        assert start == next(fitting, start), f"seed {seed}"
        before = rng.randrange(0, 300)
        at = next((at for at in range(before) if min(plain[at : min(at + length, before)]) >= need), before)
        assert profile.earliest(need, length, before) == at, f"seed {seed}"
        if start + length < 300:
            profile.take(start, start + length, need)
            plain[start : start + length] = [available - need for available in plain[start : start + length]]
        else:
            profile.take(0, 300, profile.at(0) - 10 if min(plain[:300]) == max(plain[:300]) else 0)
        assert all(profile.at(second) == plain[second] for second in range(400))
    steps = list(profile.steps())
    assert all(one[1] != two[1] for one, two in itertools.pairwise(steps)), "equal steps are joined"
