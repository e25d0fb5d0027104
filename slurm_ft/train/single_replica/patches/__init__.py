"""What depends on the internals of DDP, Trainer and Lightning. The rules and the registry are in train/patches/."""
