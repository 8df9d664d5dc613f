"""How often slots move when a node dies and comes back again and again."""

import pytest

from gossip.identity import NodeId
from gossip.member import Member, MemberState
from sharding.ids import parse_task_id
from sharding.ownership import FLAP_WINDOW, MIN_FLAP_DELAY, FlapDamping, OwnershipConfig
from tests.node.core.harness import CoreHarness, deliver_messages, make_member, make_spec

A = NodeId("a")


def observe_states(damping: FlapDamping, *states: Member, now: float = 0.0) -> FlapDamping:
    for state in states:
        damping.observe_members({state.id: state}, now)
    return damping


def simulate_deaths(times: int, *, now: float = 0.0) -> FlapDamping:
    damping = observe_states(FlapDamping(), make_member("a"))
    for _ in range(times):
        observe_states(damping, make_member("a", state=MemberState.DEAD), make_member("a"), now=now)
    return damping


@pytest.mark.parametrize(
    ("deaths", "seconds"), [(0, 10), (1, 10), (2, 40), (3, MIN_FLAP_DELAY), (4, FLAP_WINDOW), (99, FLAP_WINDOW)]
)
def test_each_death_makes_it_wait_longer(deaths: int, seconds: float) -> None:
    assert simulate_deaths(deaths).compute_return_delay(A, 10.0, 1.0) == seconds


def test_a_short_wait_grows_to_the_same_bound() -> None:
    assert [simulate_deaths(n).compute_return_delay(A, 2.0, 1.0) for n in (1, 2, 3)] == [2.0, 8.0, MIN_FLAP_DELAY]


def test_deaths_are_forgiven_after_the_window() -> None:
    damping = simulate_deaths(3, now=50.0)
    assert damping.compute_return_delay(A, 10.0, 50.0 + FLAP_WINDOW - 1) == MIN_FLAP_DELAY
    assert damping.compute_return_delay(A, 10.0, 50.0 + FLAP_WINDOW) == 10.0


@pytest.mark.parametrize(
    ("states", "deaths"),
    [
        ([make_member("a"), make_member("a", boot=2)], 1),
        ([make_member("a"), make_member("a", state=MemberState.DEAD), make_member("a", boot=2)], 1),
        ([make_member("a"), make_member("a", state=MemberState.SUSPECT), make_member("a")], 0),
        ([make_member("a"), make_member("a", state=MemberState.LEFT), make_member("a", boot=2)], 0),
        ([make_member("a", state=MemberState.DEAD), make_member("a")], 0),
    ],
)
def test_deaths_are_counted_from_state_changes(states: list[Member], deaths: int) -> None:
    assert observe_states(FlapDamping(), *states).count_deaths(A, 1.0) == deaths


class FlappingMesh:
    """Three harnesses, one of which is cut off and back, `off` and `on` seconds long, dead to the others after one."""

    def __init__(self, config: OwnershipConfig, *, on: float, off: float) -> None:
        self.harnesses = [CoreHarness(name, ownership=config) for name in "abc"]
        self.on, self.off = on, off
        self.since = dict.fromkeys("abc", 0.0)
        self.dead: set[str] = set()
        self._update_members()
        deliver_messages(*self.harnesses)
        ids = [self.harnesses[n % 3].submit(make_spec("many"))[0] for n in range(40)]
        self.slots = {at.slot for task in ids if (at := parse_task_id(task)) is not None}
        deliver_messages(*self.harnesses)
        self.run(12.0, cut=False)
        self.seen = [self.get_stewards()]
        self.moves: list[tuple[float, int]] = []

    def _update_members(self) -> None:
        """Each side sees the other as dead."""
        for harness in self.harnesses:
            other = {n for n in "abc" if n != harness.name} if harness.name in self.dead else self.dead
            harness.set_members(
                *(
                    make_member(n, state=MemberState.DEAD if n in other else MemberState.ALIVE, since=self.since[n])
                    for n in "abc"
                )
            )

    def get_stewards(self) -> dict[int, str]:
        """As the two that stay see it; a slot between two stewards is left out."""
        by_slot = {slot: self.harnesses[0].core.find_steward(slot) for slot in self.slots}
        return {slot: node for slot, node in by_slot.items() if node is not None}

    def set_dead(self, dead: set[str]) -> None:
        self.dead = dead
        self.since["c"] = self.harnesses[0].now
        self._update_members()

    def run(self, seconds: float, *, cut: bool) -> None:
        for _ in range(round(seconds / 0.5)):
            for harness in self.harnesses:
                harness.advance(0.5, pace=0.5)
            if cut:
                deliver_messages(*self.harnesses[:2])
                deliver_messages(self.harnesses[2])
            else:
                deliver_messages(*self.harnesses)
            if self.slots and hasattr(self, "moves"):
                self._record_moves()

    def _record_moves(self) -> None:
        now, before = self.get_stewards(), self.seen[-1]
        self.moves += [(self.harnesses[0].now, slot) for slot in now if now[slot] != before.get(slot, now[slot])]
        self.seen.append({**before, **now})

    def flap_for(self, seconds: float) -> int:
        """The most moves of one slot within five minutes."""
        end = self.harnesses[0].now + seconds
        while self.harnesses[0].now < end:
            self.run(1.0, cut=True)
            self.set_dead({"c"})
            self.run(self.off - 1.0, cut=True)
            self.set_dead(set())
            self.run(self.on, cut=False)
        return max((self._count_peak_moves(slot) for slot in self.slots), default=0)

    def _count_peak_moves(self, slot: int) -> int:
        times = [at for at, moved in self.moves if moved == slot]
        return max((sum(at <= other < at + 300 for other in times) for at in times), default=0)


@pytest.mark.slow
def test_five_seconds_on_five_off_for_ten_minutes_moves_a_slot_once() -> None:
    world = FlappingMesh(OwnershipConfig(), on=5.0, off=5.0)
    assert "c" in world.get_stewards().values()
    most = world.flap_for(600)
    print(f"{len(world.moves)} moves of {len(world.slots)} slots in 600 s, at most {most} of one slot in 300 s")
    assert most == 1


@pytest.mark.parametrize("on", [12.0, 30.0, 60.0, 120.0])
@pytest.mark.slow
@pytest.mark.campaign("30.0", "60.0", "12.0")
def test_a_slower_flap_is_damped_after_a_few_deaths(on: float) -> None:
    """Whatever the period: after the third death within the window nothing moves until it is stable."""
    world = FlappingMesh(OwnershipConfig(), on=on, off=5.0)
    world.flap_for(1200)
    last = world.harnesses[0].now - 300
    most = max(sum(moved == slot for _, moved in world.moves) for slot in world.slots)
    print(f"on {on:g} s: at most {most} moves of one slot in 1200 s")
    assert most <= 5
    assert not [at for at, _ in world.moves if at > last]
