#!/usr/bin/env bash
# Installs the locked packages into a virtual environment, from the sources that pip is configured with. The Makefile
# runs it from the checkout. It must also work with macOS's bash 3.2.
#
#   bash cluster/install.sh runtime VENV LOGS    create VENV if necessary, and install magicid and its dependencies
#   bash cluster/install.sh dev VENV LOGS        add the development packages
#   bash cluster/install.sh newest VENV LOGS     create VENV anew, and ignore the locks as `pip install .` does
#
# PYTHON names the interpreter of a new environment. Without it, the script finds or downloads one.
set -euo pipefail
stage=$1 venv=$2 logs=$3
uv_requirement=uv==0.14.1
python_version=$(<.python-version)
supported="Python $python_version"
demo_gib=7
log=$logs/setup.log
[[ $stage == runtime ]] || log=$logs/setup-$stage.log
export PIP_USER=0 PIP_REQUIRE_VIRTUALENV=0 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_INPUT=1
# Like pip, uv then trusts the system's certificates, which may include a company's own.
[[ $(uname) == Linux && ! -d /etc/ssl/certs ]] || export UV_SYSTEM_CERTS=${UV_SYSTEM_CERTS:-true}

fail() { printf '%s\n' "$@" >&2 && exit 1; }

# Run a command with its output in the log. The credentials of any URL are removed on the way.
logged() { "$@" 2>&1 | LC_ALL=C sed -E 's#://[^ ]*@#://****@#g; s#[^ /]+:[^ /]+@#****@#g' >>"$log"; }

# Show the end of the log, and name the proxy variables, because the installers' errors do not.
fail_with_log() {
    tail -n 30 "$log" >&2
    local proxies
    proxies=$(compgen -e | grep -iE '^(https?|all)_proxy$' | paste -sd ' ' -) &&
        echo "If the error concerns the network, correct or unset these proxy variables: $proxies" >&2
    fail "$1 Details: $log" "${@:2}"
}

# uv ignores pip's settings. They are passed on as variables, because every user can read a command line. Only pip's own
# parser knows which of its files and variables wins.
use_settings_of_pip() {
    local assignments
    assignments=$("$1" -c '
import os, shlex
from pip._internal.commands import create_command

pip, _ = create_command("install").parse_args([])
defaults = {"SSL_CLIENT_CERT": pip.client_cert, "UV_INSECURE_HOST": " ".join(pip.trusted_hosts)}
has_mirror = pip.index_url.rstrip("/") != "https://pypi.org/simple"
if pip.no_index:
    print("no_index=--no-index")
    defaults["UV_FIND_LINKS"] = ",".join(map(os.path.expanduser, pip.find_links))
elif has_mirror and not {"UV_DEFAULT_INDEX", "UV_INDEX_URL"} & {*os.environ}:
    # uv takes a package from the first index that has its name, so the mirror must precede the extra indexes.
    defaults.update(UV_DEFAULT_INDEX=pip.index_url, UV_INDEX=" ".join([pip.index_url, *pip.extra_index_urls]))
if getattr(pip, "keyring_provider", "") == "subprocess":
    defaults["UV_KEYRING_PROVIDER"] = "subprocess"
variables = {name: value for name, value in defaults.items() if name not in os.environ}
variables.update(dict.fromkeys(["http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"], pip.proxy))
certificates = pip.cert or os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE") or ""
variables["SSL_CERT_DIR" if os.path.isdir(certificates) else "SSL_CERT_FILE"] = certificates
for name, value in variables.items():
    if value:
        print(f"export {name}={shlex.quote(value)}")
') || fail "The settings of pip cannot be read. Check them with: $1 -m pip config debug"
    eval "$assignments"
}

# Print every Python on the PATH and in pyenv, the default one first.
installed_pythons() {
    type -aP python3 "python$python_version" python || true
    compgen -G "${PYENV_ROOT:-${HOME:-}/.pyenv}/versions/*/bin/python3" || true
}

# Print the first installed Python for which the command succeeds.
first_python() {
    local python
    while read -r python; do
        if "$@" "$python" </dev/null &>/dev/null; then echo "$python" && return; fi
    done < <(installed_pythons)
    return 1
}

# Ray has no wheels for PyPy or free-threaded builds, and a self-compiled Python can lack these modules.
is_supported_cpython() {
    "$1" -c "import bz2, ctypes, lzma, sqlite3, ssl, sys, sysconfig
is_standard_build = sys.implementation.name == 'cpython' and not sysconfig.get_config_var('Py_GIL_DISABLED')
sys.exit(not (is_standard_build and '%d.%d' % sys.version_info[:2] == '$python_version'))"
}
can_create_venv() { is_supported_cpython "$1" && "$1" -c 'import ensurepip, venv'; }
has_pip() { "$1" -m pip --version && "$1" -c 'from pip._internal.commands import create_command'; } # 19.3 or later

# Set `python` to one that uv downloads, or exit with installation advice.
download_python() {
    local uv="" pip_python found advice
    advice="Install uv, which can download one without root: curl -LsSf https://astral.sh/uv/install.sh | sh"
    if found=$(first_python is_supported_cpython); then
        advice="Add venv to $found. On Debian and Ubuntu, run: sudo apt install python$python_version-venv"
    fi
    uv=$(type -P uv) || true
    if pip_python=$(first_python has_pip); then
        use_settings_of_pip "$pip_python"
        if [[ -z $uv ]]; then
            uv=$venv/uv/bin/uv
            logged "$pip_python" -m pip install --only-binary :all: --target "$venv/uv" "$uv_requirement" ||
                fail_with_log "magicid needs $supported with venv, and pip could not install uv." "$advice"
        fi
    fi
    [[ $uv ]] || fail "magicid needs $supported with venv. $advice"
    echo "This machine has no $supported with venv, so uv will download a Python into $("$uv" python dir)."
    export UV_PYTHON_PREFERENCE=only-managed
    local command=("$uv" run --no-project --python "$python_version" python -c 'import sys; print(sys.executable)')
    logged "${command[@]}" ||
        fail_with_log "uv could not download a Python. Install $supported with venv, or set UV_PYTHON_INSTALL_MIRROR."
    unset UV_PYTHON_PREFERENCE
    python=$(tail -n 1 "$log")
}

# An existing environment is cleared only once a Python for the new one has been found.
create_environment() {
    if [[ ${PYTHON:-} ]]; then
        python=$PYTHON
        can_create_venv "$python" ||
            fail "PYTHON=$python is not $supported with venv and the whole standard library." \
                "Unset PYTHON to let make find or download one."
    else
        python=$(first_python can_create_venv) || download_python
    fi
    logged "$python" -m venv --clear "$venv" || fail_with_log "$python could not create $venv."
}

warn_about_memory() {
    local bytes limit
    bytes=$(sysctl -n hw.memsize 2>/dev/null || echo $(($(getconf _PHYS_PAGES) * $(getconf PAGE_SIZE))))
    for limit in $(cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null); do
        [[ $limit == max ]] || ((limit > bytes)) || bytes=$limit # A container's limit.
    done
    ((bytes >= demo_gib << 30)) || echo "Warning: the demo needs $demo_gib GiB of memory, but this machine allows" \
        "$((bytes >> 20)) MiB, so its workers may be killed. The 3.5 GB download starts now; Ctrl-C cancels it." >&2
}

uv_install() { logged "$venv/bin/uv" pip install --python "$venv/bin/python" --no-deps ${no_index:-} "$@"; }
install_lock() { uv_install --require-hashes --build-constraints cluster/requirements.lock --requirement "$1"; }

install_runtime() {
    # Ray splits its workers' command lines at quotes and backslashes, and a colon would split PYTHONPATH.
    [[ $(pwd -P) != *[\'\"\\:]* ]] ||
        fail "Ray cannot start workers from $(pwd -P)." \
            "Move the checkout to a path without quotes, backslashes or colons."
    warn_about_memory
    # An interrupted installation can leave incomplete packages, so it starts again.
    { [[ ! -e $venv/.installing ]] && has_pip "$venv/bin/python" &>/dev/null; } || rm -rf "$venv"
    if ! is_supported_cpython "$venv/bin/python" &>/dev/null; then
        [[ ! -e $venv ]] || echo "$venv does not have $supported, so a new environment will replace it."
        create_environment
    fi
    echo "Installing the locked packages into $venv with $("$venv/bin/python" -V) (once; a few minutes). Details: $log"
    touch "$venv/.installing"
    use_settings_of_pip "$venv/bin/python"
    # Ray exits if its agents start slowly, so their imports are compiled here. Python compiles the rest on first use.
    logged "$venv/bin/python" -m pip install --only-binary :all: "$uv_requirement" &&
        install_lock cluster/requirements.lock &&
        uv_install --no-build-isolation --editable . &&
        logged "$venv/bin/python" -m compileall -q "$venv"/lib/python*/site-packages/ray/_private &&
        logged "$venv/bin/python" -c 'from ray_jobs.runtime import ray_start; ray_start._warm_up_imports()' ||
        fail_with_log "The installation did not finish."
    rm "$venv/.installing"
}

install_dev() {
    echo "Installing the development packages into $venv (once). Details: $log"
    use_settings_of_pip "$venv/bin/python"
    install_lock cluster/requirements-dev.lock || fail_with_log "The installation did not finish."
    # The tests' separate hosts cannot write bytecode. Some packages hold files that do not compile, such as templates.
    logged "$venv/bin/python" -m compileall -qq -j 0 "$venv"/lib/python*/site-packages || true
}

install_newest() {
    rm -rf "$venv"
    create_environment
    echo "Installing the newest packages into $venv. Details: $log"
    # pip would put the mirror's password on the command line of an isolated build.
    logged "$venv/bin/python" -m pip install --only-binary :all: --upgrade setuptools uv &&
        logged "$venv/bin/python" -m pip install --no-build-isolation --editable '.[dev]' ||
        fail_with_log "The installation did not finish."
}

mkdir -p "$logs"
: >"$log"
"install_$stage"
