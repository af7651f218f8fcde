# shellcheck shell=bash
# Functions for scripts in which the machine N has the directory N and the address 127.0.0.N.
set -E; trap 'echo "failed: $BASH_COMMAND"; tail -n 20 ~/*.log' ERR
export RINGFORGE__EXECUTION__ENABLED=false RINGFORGE__SERVER__GRACE=1s
on() (mkdir -p ~/$1; cd ~/$1; shift; exec ringforge "$@")
start() { rm -f $1.log; env -C $1 ringforge serve >$1.log 2>&1 & pid[$1]=$!; wait_for $1.log; }
stop() { kill -9 ${pid[$1]}; wait ${pid[$1]} || true; }
join() { on $1 join --listen 127.0.0.$1:8980 "${@:2}"; }
fails() { # TEXT COMMAND
    local text; text=$(! "${@:2}" 2>&1) && [[ $text == *"$1"* && $text != *r[fm]_* ]] ||
        { echo "$*: $text"; false; }
}
status() { # MACHINE INVITATION
    RINGFORGE_TOKEN=$(sed 's,.*/,,' $2) ringforge status --node grpcs://127.0.0.$1:8980 \
        --ca 1/ringforge-config/ca.pem
}

# Repeats a command until it succeeds, and shows its output if that takes two minutes.
eventually() {
    local end=$((SECONDS + 120))
    until "$@" &>last.out; do
        ((SECONDS < end)) || { echo "$*:"; cat last.out; return 1; }
        sleep 0.1
    done
}

# Gives a machine a certificate that expires after so many days.
age_certificate() { # MACHINE DAYS
    local own=$1/ringforge-config ca=1/ringforge-config
    openssl x509 -x509toreq -copy_extensions copy -in "$own/node.pem" -key "$own/node.key" |
        openssl x509 -req -copy_extensions copy -days "$2" -CA $ca/ca.pem -CAkey $ca/ca.key -out aged
    cat aged $ca/ca.pem >"$own/node.pem"
}

# As the administrator, at a machine's node.
admin() { # MACHINE COMMAND...
    RINGFORGE_TOKEN=$(sed 's,.*/,,' admin) ringforge "$2" --node "grpcs://127.0.0.$1:8980" \
        --ca 1/ringforge-config/ca.pem "${@:3}"
}

says() { # TEXT COMMAND...
    [[ $("${@:2}" 2>&1) == *"$1"* ]]
}
