"""A Hydra application that trains with llama_c4. It returns the validation loss, which sweeper plugins minimize.

python app.py experiment=demo optim.lr=3e-3

* With `hydra.job.chdir=true`, give `data.cache_dir` an absolute path.
* If a run starts from a checkpoint, the values in this application's files override the settings that it would inherit.
"""

import json

import hydra
from omegaconf import DictConfig

import llama_c4


@hydra.main(config_path=".", config_name="app", version_base="1.3")
def main(cfg: DictConfig) -> float:
    llama_c4.prepare(cfg)  # builds the token cache
    folder = llama_c4.train(cfg)  # the run folder
    print(llama_c4.load(folder).generate(cfg.prompt, tokens=20))
    return json.loads((folder / "result.json").read_text())["loss"]


if __name__ == "__main__":
    main()
