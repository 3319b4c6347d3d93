from __future__ import annotations

from llama_c4.dynamics.recording.progress import MeasurementProgress


def test_who_waits_long_is_told_the_steps_and_where_their_number_is_known_the_time_left() -> None:
    told, now = list[str](), [0.0]
    waiting = MeasurementProgress(told.append, clock=lambda: now[0])
    for steps in (None, 100):
        waiting.begin("sharpness", steps=steps)
        start = now[0]
        for second in range(75):  # after 10 seconds, and a minute later
            now[0] = start + second
            waiting.step()
    assert told == [
        "measuring sharpness: 10 steps in 10 s",
        "measuring sharpness: 70 steps in 1 min 10 s",
        "measuring sharpness: 10 of 100 steps in 10 s, 1 min 30 s left",
        "measuring sharpness: 70 of 100 steps in 1 min 10 s, 30 s left",
    ]
