"""Forward frames between two network cards, with delay and loss from the first to the second, and a limited rate.

A stand-in for the kernel's netem. Frames travel with their offload header (PACKET_VNET_HDR), so that checksums left to
the card and large segments stay valid. Run as a script: ``relay.py FROM TO DELAY_MS LOSS_PERCENT MBIT_PER_SECOND``.
The rate is that of each direction, and may be ``inf``.
"""

import collections
import random
import select
import socket
import struct
import sys
import time
from dataclasses import dataclass, field

SOL_PACKET, PACKET_ADD_MEMBERSHIP, PACKET_VNET_HDR, PACKET_IGNORE_OUTGOING = 263, 1, 15, 23
PACKET_MR_PROMISC = 1
ETH_P_ALL = 3
_MAX_FRAME_BYTES = 70_000
#: A frame that would wait longer for its turn is dropped, as by a router whose queue is full.
_MAX_QUEUE_SECONDS = 0.2


def open_card(name: str) -> socket.socket:
    """Return a raw socket that receives all frames of a network card."""
    card = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    card.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    card.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
    membership = struct.pack("IHH8s", socket.if_nametoindex(name), PACKET_MR_PROMISC, 0, b"")
    card.setsockopt(SOL_PACKET, PACKET_ADD_MEMBERSHIP, membership)
    card.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 << 20)
    card.bind((name, ETH_P_ALL))
    card.setblocking(False)
    return card


def _send(card: socket.socket, frame: bytes) -> None:
    try:
        card.send(frame)
    except OSError:
        return  # a full queue or a card that is down drops frames, as in a real network


@dataclass
class Direction:
    """The way from one card to the other.

    Args:
        delay: In seconds.
        loss: From 0 to 1.
        busy_until: When the last frame has been put on the wire, on the monotonic clock.
        frames: Those on their way, each with the time of its arrival.
    """

    source: socket.socket
    target: socket.socket
    bytes_per_second: float
    delay: float = 0.0
    loss: float = 0.0
    busy_until: float = 0.0
    frames: collections.deque[tuple[float, bytes]] = field(default_factory=collections.deque)

    def receive_frame(self) -> None:
        """Take one frame from the source, which must have one."""
        frame, now = self.source.recv(_MAX_FRAME_BYTES), time.monotonic()
        if random.random() < self.loss or self.busy_until - now > _MAX_QUEUE_SECONDS:
            return
        self.busy_until = max(self.busy_until, now) + len(frame) / self.bytes_per_second
        self.frames.append((self.busy_until + self.delay, frame))

    def deliver_frames(self) -> None:
        """Pass the frames that have arrived to the target."""
        while self.frames and self.frames[0][0] <= time.monotonic():
            _send(self.target, self.frames.popleft()[1])


def relay(*directions: Direction) -> None:
    """Forward frames until killed."""
    while True:
        arrivals = [direction.frames[0][0] for direction in directions if direction.frames]
        timeout = max(0.0, min(arrivals) - time.monotonic()) if arrivals else None
        readable, _, _ = select.select([direction.source for direction in directions], [], [], timeout)
        for direction in directions:
            if direction.source in readable:
                direction.receive_frame()
            direction.deliver_frames()


def main() -> None:
    """Open the cards that the command line names, print ``ready``, and forward frames."""
    first_card, second_card = map(open_card, sys.argv[1:3])
    delay_ms, loss_percent, mbit_per_second = map(float, sys.argv[3:])
    bytes_per_second = mbit_per_second * 1e6 / 8
    print("ready", flush=True)
    relay(
        Direction(first_card, second_card, bytes_per_second, delay_ms / 1000, loss_percent / 100),
        Direction(second_card, first_card, bytes_per_second),
    )


if __name__ == "__main__":
    main()
