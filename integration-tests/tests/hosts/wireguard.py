#!/usr/bin/env python3
"""The servers and clients of wireguard.sh. All use port 9000, and everything that they send contains MARKER.

serve               echoes TCP and UDP, on all addresses
whoami ADDRESS      prints the address from which the server sees this client
bulk ADDRESS [PORT] exchanges a megabyte over TCP
udp ADDRESS BYTES   exchanges one datagram
stream ADDRESS      keeps one connection busy until SIGTERM, and then prints its longest pause in seconds
send FROM TO TEXT   sends a datagram with any source address, which the server prints
"""
import signal
import socket
import sys
import threading
import time

PORT = 9000
MARKER = b"plaintext-marker"
IP_TRANSPARENT = 19


def serve():
    def echo_tcp(connection, client):
        with connection:
            connection.sendall(client[0].removeprefix("::ffff:").encode().ljust(64))
            while data := connection.recv(65536):
                connection.sendall(data)

    def echo_udp():
        server = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        server.bind(("::", PORT))
        while True:
            data, client = server.recvfrom(65536)
            print(data[:64].decode(), flush=True)
            try:
                server.sendto(data, client)
            except OSError:
                pass

    threading.excepthook = lambda _: None
    threading.Thread(target=echo_udp, daemon=True).start()
    listener = socket.create_server(("::", PORT), family=socket.AF_INET6, dualstack_ipv6=True)
    while True:
        threading.Thread(target=echo_tcp, args=listener.accept(), daemon=True).start()


def connect(address, port=PORT):
    connection = socket.create_connection((address, int(port)), timeout=3)
    reader = connection.makefile("rb")
    return connection, reader, reader.read(64).decode().strip()


def whoami(address):
    print(connect(address)[2])


def bulk(address, port=PORT):
    connection, reader, _ = connect(address, port)
    for _ in range(32):
        connection.sendall(MARKER * 2048)
        assert reader.read(len(MARKER) * 2048) == MARKER * 2048


def udp(address, size):
    client = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
    client.settimeout(1)
    client.connect((address, PORT))
    client.send(MARKER.ljust(int(size)))
    assert len(client.recv(65536)) == int(size)


def stream(address):
    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    connection, reader, _ = connect(address)
    connection.settimeout(120)
    print("connected", flush=True)

    longest = 0
    is_last = False
    while not is_last:
        is_last = stopped.wait(0.05)
        start = time.monotonic()
        connection.sendall(MARKER)
        assert reader.read(len(MARKER)) == MARKER
        longest = max(longest, time.monotonic() - start)
    print(f"{longest:.1f}")


def send(source, destination, text):
    client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    client.setsockopt(socket.IPPROTO_IP, IP_TRANSPARENT, 1)
    client.bind((source, 0))
    client.sendto(text.encode(), (destination, PORT))


commands = {command.__name__: command for command in (serve, whoami, bulk, udp, stream, send)}
try:
    commands[sys.argv[1]](*sys.argv[2:])
except OSError as error:
    sys.exit(f"{sys.argv[1:]}: {error}")
