"""A minimal gateway client. Tests run it inside a lab node with `fofoca lab exec`. It prints the responses as JSON.

many COUNT SITE GATEWAY...    Send COUNT concurrent requests, spread over the gateways.
burst COUNT SITE GATEWAY...   The same for the application `roomy`, which may fork for every request.
loop SITE GATEWAY FILE        Send requests in sequence until FILE exists. Signal `asking` after the first.
slow SITE GATEWAY FILE        Request /cgi-bin/slow. Signal `asking` once the response has started.
"""

import http.client
import json
import sys
import threading
import time
from collections import Counter
from pathlib import Path

TIMEOUT_S = 40.0
ROOMY = {"X-Application": "roomy;port=8080", "X-Memory-Limit": "64"}


def headers(site: str, **more: str) -> dict[str, str]:
    """Return the headers that a reverse proxy sends for a site key, or that a browser sends for a host name."""
    if ":" not in site:
        return {"Host": site}
    user = site.split(":")[2]
    return {"Host": f"{user}.br", "X-Backend": site, "X-User": user, "X-Application": "demo;port=8080",
            "X-Memory-Limit": "16", "X-CPU-Limit": "10", **more}  # fmt: skip


def get(gateway: str, fields: dict[str, str], path: str = "/", started_marker: Path | None = None) -> str:
    """Return the response's status and body, or a description of the error."""
    connection = http.client.HTTPConnection(gateway, timeout=TIMEOUT_S)
    try:
        connection.request("GET", path, headers=fields)
        response = connection.getresponse()
        if started_marker is not None:
            started_marker.touch()
        return f"{response.status} {response.read().decode()}"
    except (OSError, http.client.HTTPException) as error:
        return f"{type(error).__name__}: {error}"
    finally:
        connection.close()


def many(count: int, site: str, gateways: list[str], **more: str) -> Counter[str]:
    responses: list[str] = []
    start = threading.Barrier(count)

    def send_request(gateway: str) -> None:
        start.wait()
        responses.append(get(gateway, headers(site, **more)))

    threads = [
        threading.Thread(target=send_request, args=(gateways[number % len(gateways)],)) for number in range(count)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return Counter(responses)


def loop(site: str, gateway: str, until: Path) -> Counter[str]:
    responses: Counter[str] = Counter()
    while not until.exists():
        responses[get(gateway, headers(site))] += 1
        until.with_name("asking").touch()
        time.sleep(0.005)
    return responses


def slow(site: str, gateway: str, file: Path) -> Counter[str]:
    return Counter([get(gateway, headers(site), "/cgi-bin/slow", file.with_name("asking"))])


if __name__ == "__main__":
    verb, *rest = sys.argv[1:]
    if verb in ("many", "burst"):
        print(json.dumps(many(int(rest[0]), rest[1], rest[2:], **(ROOMY if verb == "burst" else {}))))
    else:
        print(json.dumps({"loop": loop, "slow": slow}[verb](rest[0], rest[1], Path(rest[2]))))
