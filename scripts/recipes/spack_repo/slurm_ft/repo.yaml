repo:
  namespace: slurm_ft
  api: v2.0
