"""The addresses and DNS queries of simulated containers."""

import socket

import dns.message
import trio


def address(run):
    return run.spec.network.address.partition("/")[0]


async def resolve(cluster, run, name):
    async def query():
        with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            await client.bind((address(run), 0))
            await client.sendto(dns.message.make_query(name, "A").to_wire(), (run.spec.network.nameserver, 53))
            return dns.message.from_wire((await client.recvfrom(4096))[0])

    response = await cluster.hosts[run.host].call(query)
    return sorted(record.address for records in response.answer for record in records)
