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

# Replaces the shell with a command, and restores the directory in `env PYTHONPATH=...` too, as rank_command.py does.
_slurm_ft_exec() {
    local _word _state='' _argv=()
    for _word; do
        case $_state:$_word in
        :env | :*/env | value:*) _state='env' ;;
        env:-u | env:--unset | env:-C | env:--chdir) _state=value ;;
        env:PYTHONPATH=) _word+=$_slurm_ft_hook ;;
        env:PYTHONPATH=*) _word=PYTHONPATH=$_slurm_ft_hook:${_word#*=} ;;
        env:-* | env:*=*) ;;
        *) _state='' ;;
        esac
        _argv+=("$_word")
    done
    _slurm_ft_restore_path
    builtin exec "${_argv[@]}"
}

_slurm_ft_before_command() {
    local _name _names='' _text=$1 _rest=$1 IFS=' '
    _slurm_ft_restore_path
    for _name in ${_slurm_ft_wrapped[*]-}; do unset -f "$_name"; done
    _slurm_ft_wrapped=()
    # In `PYTHONPATH=. torchrun ...` the assignment follows the trap. A function sees it, so define one for this command.
    case $1 in *PYTHONPATH=*' '*) ;; *) return 0 ;; esac
    # A function would also keep `bash -c` from replacing itself with a plain program, which needs its signals.
    case $1 in *' -m torch.distributed.'* | *' -m accelerate.'* | *' -m deepspeed.'*) ;; *' python'*) return 0 ;; esac
    while [[ $_rest == *'$'* ]]; do # the launcher may be in a variable
        _rest=${_rest#*'$'}
        _name=${_rest#'{'}
        _name=${_name%%[![:alnum:]_]*}
        if [[ $_name == [[:alpha:]]* ]]; then _text+=" ${!_name-}"; fi
    done
    case $_text in *torchrun* | *torch.distributed.* | *accelerate* | *deepspeed*)
        _names='exec env nohup timeout numactl taskset nice stdbuf uv poetry pixi conda'
        ;;
    esac
    for _name in torchrun accelerate deepspeed python python3 $_names; do
        if declare -F "$_name" >/dev/null; then continue; fi
        if [ "$_name" != exec ]; then
            eval "function $_name { ({ set +x; } 2>/dev/null; _slurm_ft_exec $_name \"\$@\"); }"
        elif [[ ! -o posix ]]; then
            eval 'function exec { { set +x; } 2>/dev/null; _slurm_ft_exec "$@"; }'
        fi
        _slurm_ft_wrapped+=("$_name")
    done
}

# With -T, functions, subshells and sourced files inherit the trap. They would also inherit the script's own RETURN and
# DEBUG traps, which would then run too often, so -T ends when the script sets one.
set -T
# The last argument preserves $_, and the redirection keeps the trap out of the output of `set -x`.
trap '{ case $BASH_COMMAND in trap\ *RETURN* | trap\ *DEBUG* | trap\ *\ return) set +T ;; esac; _slurm_ft_before_command "$BASH_COMMAND" "$_"; } 2>/dev/null' DEBUG
