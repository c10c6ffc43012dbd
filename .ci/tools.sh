# shellcheck shell=bash
# Installs development tools below $target, for `.ci/run` and `.ci/slow`, and puts them in the PATH.
: "${target:?}"
# micromamba refuses a directory that it has not created, so the tools that cargo builds have their own.
export PATH="$target/venv/bin:$target/built-tools/bin:$target/tools/bin:$PATH"

# install_from_conda PACKAGE: fails without micromamba.
install_from_conda() {
    local verb=create
    command -v micromamba >/dev/null || return
    [ ! -d "$target/tools/conda-meta" ] || verb=install
    micromamba $verb --quiet --yes --prefix "$target/tools" --override-channels --channel conda-forge "$1"
}

# install_crate NAME VERSION [CARGO_OPTION...]: conda-forge's binary saves the minutes that it takes to compile.
install_crate() {
    install_from_conda "$1=$2" || cargo install --locked --debug --root "$target/built-tools" "${@:3}" "$1@$2"
}
