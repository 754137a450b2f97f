"""An HTTP client that runs inside a lab node, acts as a reverse proxy would, and prints its timings as JSON.

    python inside.py cold|cold-spans|thaw ROUNDS
    python inside.py at-once COUNT

- `cold` requests a new site in each round and then removes it.
- `cold-spans` is like `cold`, but prints the monotonic timestamps of each request and response.
- `thaw` repeatedly waits until one site is frozen and then requests it.
- `at-once` requests COUNT sites concurrently, across all gateways in FOFOCA_DOORS.
"""

import argparse
import http.client
import json
import os
import threading
import time
import urllib.request
from collections import Counter
from typing import Any

GATEWAY = os.environ.get("FOFOCA_DOOR", "").removeprefix("http://")
USERS = 4
TIMEOUT_S = 60.0
SETTLE_S = 0.6
IDLE_MINUTES = "0.005"


def request_site(key: str, gateway: str = GATEWAY, idle: str = "60") -> tuple[int, float, dict[str, str]]:
    """Request a site, and return the status, the milliseconds from connecting to the end of the response, and the
    headers.
    """
    fields = {"Host": f"site{key.replace(':', '-')}.example", "X-Backend": key, "X-User": key.split(":")[2],
              "X-Application": "demo;port=8080", "X-Idle-Timeout": idle}  # fmt: skip
    began = time.perf_counter()
    connection = http.client.HTTPConnection(gateway, timeout=TIMEOUT_S)
    try:
        connection.request("GET", "/", headers=fields)
        response = connection.getresponse()
        response.read()
        return response.status, (time.perf_counter() - began) * 1000, {k.lower(): v for k, v in response.getheaders()}
    finally:
        connection.close()


def api(method: str, path: str) -> Any:
    """Call the node's API."""
    request = urllib.request.Request(os.environ["FOFOCA_API"] + path, method=method)
    request.add_header("Authorization", f"Bearer {os.environ['FOFOCA_TOKEN']}")
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return json.loads(response.read() or b"null")


def wait_for_phase(key: str, phase: str) -> None:
    for _ in range(3000):
        if api("GET", f"/v1/sites/{key}")["phase"] == phase:
            return
        time.sleep(0.02)
    raise SystemExit(f"Site {key} did not reach the phase {phase}.")


def cold(rounds: int) -> list[float]:
    return [(end_s - begin_s) * 1000 for begin_s, end_s in cold_spans(rounds)]


def cold_spans(rounds: int) -> list[tuple[float, float]]:
    spans = []
    for number in range(1, rounds + 1):
        key = f"b:u:cold{number % USERS}:{number}"
        status, took_ms, headers = request_site(key)
        end_s = time.monotonic()
        assert (status, headers.get("x-fofoca-cold-start")) == (200, "1"), (status, headers)
        spans.append((end_s - took_ms / 1000, end_s))
        api("DELETE", f"/v1/sites/{key}")
        time.sleep(SETTLE_S)  # Wait for the previous site's cleanup.
    return spans


def thaw(rounds: int) -> list[float]:
    times = []
    for number in range(rounds + 1):
        status, took_ms, headers = request_site("b:u:thaw:1", idle=IDLE_MINUTES)
        assert (status, headers.get("x-fofoca-cold-start")) == (200, "1"), (status, headers)
        if number:  # The first request is a cold start.
            times.append(took_ms)
        wait_for_phase("b:u:thaw:1", "frozen")
    api("DELETE", "/v1/sites/b:u:thaw:1")
    return times


def at_once(count: int) -> dict[str, Any]:
    gateways = os.environ["FOFOCA_DOORS"].split(",")
    keys = [f"b:u:crowd{number % USERS}:{number + 1}" for number in range(count)]
    responses: list[tuple[str, float]] = []
    barrier = threading.Barrier(count)

    def send_request(number: int) -> None:
        barrier.wait()
        try:
            status, took_ms, _ = request_site(keys[number], gateways[number % len(gateways)])
            responses.append((str(status), took_ms))
        except (OSError, http.client.HTTPException) as error:
            responses.append((repr(error), 0.0))

    threads = [threading.Thread(target=send_request, args=(number,)) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for key in keys:
        api("DELETE", f"/v1/sites/{key}")
    times = [took_ms for status, took_ms in responses if status == "200"]
    return {"answers": Counter(status for status, _ in responses), "times_ms": times}


def main() -> None:
    modes = {"cold": cold, "cold-spans": cold_spans, "thaw": thaw, "at-once": at_once}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mode", choices=modes)
    parser.add_argument("count", type=int, help="Number of rounds or sites.")
    options = parser.parse_args()
    print(json.dumps(modes[options.mode](options.count)))


if __name__ == "__main__":
    main()
