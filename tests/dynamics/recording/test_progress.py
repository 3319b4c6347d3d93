import re

from llama_c4.dynamics.recording.progress import MeasurementProgress


def test_long_measurement_logs_steps_and_remaining_time() -> None:
    messages, now = list[str](), [0.0]
    progress = MeasurementProgress(messages.append, clock=lambda: now[0])
    for steps in (None, 100):
        progress.begin("sharpness", steps=steps)
        start = now[0]
        for second in range(75):  # after 10 seconds, and a minute later
            now[0] = start + second
            progress.step()
    assert [re.findall(r"\d+", message) for message in messages] == [
        ["10", "10"],  # 10 steps in 10 s
        ["70", "1", "10"],
        ["10", "100", "10", "1", "30"],  # 10 of 100 steps in 10 s, 1 min 30 s left
        ["70", "100", "1", "10", "30"],
    ]
    assert all("sharpness" in message for message in messages)
