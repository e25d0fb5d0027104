#!/bin/bash
# Llama 3 8B with an unmodified Megatron-LM on 16 nodes of eight MI300X GPUs, and one spare node.
# Submit it from your Megatron-LM checkout. Further arguments go to pretrain_gpt.py. See `slurm-ft docs presets`.
#SBATCH --job-name=megatron_mi300x
#SBATCH --nodes=17
#SBATCH --gpus-per-node=8
#SBATCH --exclusive                    # all CPUs of each node; for part of a node, use --cpus-per-task
#SBATCH --mem=0                        # all of its memory; for part of a node, give a size such as 64G
#SBATCH --time=8:00:00
#SBATCH --ntasks-per-node=1            # slurm-ft starts the ranks itself
#SBATCH --no-kill                      # keep the job running when a node fails
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR2@300            # Megatron needs one step and one checkpoint before the time limit
# SLURM_FT --spares=1

# module load rocm                     # load your modules and Megatron's Python environment here
export SLURM_FT_SITE=${SLURM_FT_SITE:-mi300x-infiniband}
export CUDA_DEVICE_MAX_CONNECTIONS=1
CHECKPOINTS=${CHECKPOINTS:-$PWD/checkpoints/llama3_8b}

# Replace --mock-data and the tokenizer with your own. A failure costs at most --save-interval steps.
exec slurm-ft run --preset megatron -- python pretrain_gpt.py \
    --num-layers 32 --hidden-size 4096 --ffn-hidden-size 14336 --num-attention-heads 32 \
    --group-query-attention --num-query-groups 8 --seq-length 8192 --max-position-embeddings 8192 \
    --position-embedding-type rope --rotary-base 500000 --normalization RMSNorm --swiglu --disable-bias-linear \
    --untie-embeddings-and-output-weights --attention-dropout 0 --hidden-dropout 0 \
    --bf16 --use-distributed-optimizer --overlap-grad-reduce --overlap-param-gather \
    --micro-batch-size 1 --global-batch-size 512 --train-iters 10000 \
    --lr 3e-4 --min-lr 3e-5 --lr-decay-style cosine --lr-warmup-iters 500 \
    --mock-data --tokenizer-type NullTokenizer --vocab-size 128256 \
    --log-interval 10 --eval-interval 1000 --eval-iters 10 \
    --save "$CHECKPOINTS" --load "$CHECKPOINTS" --save-interval 200 --exit-signal-handler "$@"
