# shellcheck shell=bash disable=SC1090,SC2048
# bash reads this file (BASH_ENV) before a rank's wrapper script. Scripts often overwrite PYTHONPATH, which would hide
# sitecustomize.py from the launcher, so a DEBUG trap puts this directory back before each command.
if [ -r "${SLURM_FT_BASH_ENV-}" ]; then . "$SLURM_FT_BASH_ENV"; fi

_slurm_ft_hook=${BASH_SOURCE[0]%/*}
_slurm_ft_wrapped=()

_slurm_ft_restore_path() {
    case :${PYTHONPATH-}: in
    *:"$_slurm_ft_hook":*) ;;
    *) export PYTHONPATH=$_slurm_ft_hook${PYTHONPATH:+:$PYTHONPATH} ;;
    esac
}

_slurm_ft_before_command() {
    local name IFS=' '
    _slurm_ft_restore_path
    for name in ${_slurm_ft_wrapped[*]-}; do unset -f "$name"; done
    _slurm_ft_wrapped=()
    # In `PYTHONPATH=. torchrun ...` the assignment follows the trap. A function sees it, so define one for this command.
    case $1 in *PYTHONPATH=*' '*) ;; *) return 0 ;; esac
    # A function would also keep `bash -c` from replacing itself with a plain Python program, which needs its signals.
    case $1 in *' -m torch.distributed.'* | *' -m accelerate.'* | *' -m deepspeed.'*) ;; *' python'*) return 0 ;; esac
    for name in torchrun accelerate deepspeed python python3; do
        if ! declare -F "$name" >/dev/null; then
            _slurm_ft_wrapped+=("$name")
            eval "$name() { (_slurm_ft_restore_path; exec $name \"\$@\"); }"
        fi
    done
}

# The last argument preserves $_, and the redirection keeps the trap out of the output of `set -x`.
trap '{ _slurm_ft_before_command "$BASH_COMMAND" "$_"; } 2>/dev/null' DEBUG
