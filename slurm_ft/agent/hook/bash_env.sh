# shellcheck shell=bash disable=SC1090,SC2048
# bash reads this file (BASH_ENV) before a rank's wrapper script. Scripts often overwrite PYTHONPATH, which would hide
# sitecustomize.py from Python, so a DEBUG trap puts this directory back before each command.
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
    local _name _text='' _rest=$1 _call IFS=' '
    _slurm_ft_restore_path
    for _name in ${_slurm_ft_wrapped[*]-}; do unset -f "$_name"; done
    _slurm_ft_wrapped=()
    # In `PYTHONPATH=. python ...` the assignment follows the trap. A function sees it, so define one for this command.
    case $1 in *PYTHONPATH=*' '*) ;; *) return 0 ;; esac
    while [[ $_rest == *'$'* ]]; do # the program, or its directory, may be in a variable
        _text+=${_rest%%'$'*}
        _rest=${_rest#*'$'}
        _rest=${_rest#'{'}
        _name=${_rest%%[![:alnum:]_]*}
        if [[ $_name == [[:alpha:]]* ]]; then _text+=${!_name-}; fi
        _rest=${_rest#"$_name"}
        _rest=${_rest#'}'}
    done
    _text+=$_rest
    _text=${_text//[\"\']/}
    while [ -n "$_text" ]; do # any word may be the program
        _name=${_text%% *}
        _text=${_text#"$_name"}
        _text=${_text# }
        case $_name in '' | -* | *[![:alnum:]_./+-]*) continue ;; esac
        if [[ -o posix && ($_name == exec || $_name == *[![:alnum:]_]*) ]]; then continue; fi # invalid names there
        _call="{ set +x; } 2>/dev/null; _slurm_ft_exec"
        case $_name:$(type -t "$_name" || true) in
        exec:builtin) eval "function exec { $_call \"\$@\"; }" ;;
        *:file)
            # Like bash itself, let the only command of `bash -c` replace the shell.
            if [ "$1" = "${BASH_EXECUTION_STRING-}" ]; then
                eval "function $_name { $_call $_name \"\$@\"; }"
            else
                eval "function $_name { ($_call $_name \"\$@\"); }"
            fi
            ;;
        *) continue ;;
        esac
        _slurm_ft_wrapped+=("$_name")
    done
}

# With -T, functions, subshells and sourced files inherit the trap. They would also inherit the script's own RETURN and
# DEBUG traps, which would then run too often, so -T ends when the script sets one.
set -T
# The last argument preserves $_, and the redirection keeps the trap out of the output of `set -x`.
trap '{ case $BASH_COMMAND in trap\ *RETURN* | trap\ *DEBUG* | trap\ *\ return) set +T ;; esac; _slurm_ft_before_command "$BASH_COMMAND" "$_"; } 2>/dev/null' DEBUG
