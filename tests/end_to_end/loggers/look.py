"""A callback that logs histograms and a figure, and saves a file of its own beside the figures."""

from matplotlib.figure import Figure


class Look:
    def on_update_start(self, run):
        run.log("a/color", Figure(figsize=(0.2, 0.1), facecolor=(run.step / 255, 0, 0)))

    def on_micro_batch_end(self, run):
        run.log("tokens", run.tokens)

    def on_update_end(self, run):
        weights = next(run.model.parameters())
        run.log({"weights": weights, "norm": weights.norm()})
        (run.folder / "figures").mkdir(exist_ok=True)
        (run.folder / "figures" / "own.png").write_text(str(run.folder))
