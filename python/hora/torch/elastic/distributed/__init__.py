"""Recovery of ``torch.distributed`` process groups, DDP and FSDP2."""
