"""Train a small model on all ranks, and continue from checkpoint.pt if it exists."""

import hashlib
import os
import time

import torch
from torch import distributed, nn

STEPS = 400
STEPS_PER_SAVE = 100
CHECKPOINT = "checkpoint.pt"

distributed.init_process_group("gloo")
rank = distributed.get_rank()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
first_step = 0
if os.path.exists(CHECKPOINT):
    saved = torch.load(CHECKPOINT)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first_step = saved["step"]
print(f"rank {rank} starts at step {first_step} with {torch.get_num_threads()} thread", flush=True)

parallel_model = nn.parallel.DistributedDataParallel(model)
for step in range(first_step + 1, STEPS + 1):
    # Each batch depends only on the step and the rank, so a resumed run sees the same data.
    generator = torch.Generator().manual_seed(step * distributed.get_world_size() + rank)
    inputs = torch.randn(32, 16, generator=generator)
    loss = nn.functional.mse_loss(parallel_model(inputs), inputs.sin().sum(dim=1, keepdim=True))
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    time.sleep(0.1)  # A real model takes longer per step.
    if rank == 0 and step % STEPS_PER_SAVE == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, CHECKPOINT)

weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
print(f"rank {rank} has the weights {hashlib.sha256(repr(weights).encode()).hexdigest()[:16]}", flush=True)
distributed.destroy_process_group()
