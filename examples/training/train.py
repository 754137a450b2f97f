"""Fit one weight by gradient descent, with the learning rate in the first argument."""

import json
import sys
import time
from pathlib import Path

EPOCHS = 20
TARGET = 3.0

rate = float(sys.argv[1])
saved = Path("model.json")
model = json.loads(saved.read_text()) if saved.exists() else {"epoch": 0, "weight": 0.0}
print("starting at epoch", model["epoch"])

while model["epoch"] < EPOCHS:
    time.sleep(1)  # Real training takes longer.
    model = {"epoch": model["epoch"] + 1, "weight": model["weight"] - rate * (model["weight"] - TARGET)}
    unfinished = Path("model.tmp")
    unfinished.write_text(json.dumps(model))
    unfinished.replace(saved)

print(json.dumps({"loss": round((model["weight"] - TARGET) ** 2, 4)}))
