//! `ringforge join`, and the tokens and certificates of its clusters. Each test is a script in a
//! network of its own, in which the machine `N` has the address 127.0.0.N.

use ringforge_tests::{docs::Shell, require_root};

const SETUP: &str = r#"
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
    eventually() { until "$@" &>/dev/null; do sleep 0.1; done; }
    on 1 init --host cache.example --host 127.0.0.1 --listen 127.0.0.1:8980 >admin
    on 1 invite alice >alice
    cp 1/ringforge-config/tokens first-tokens
    start 1
    chown 4711 1/ringforge-config/tokens
    on 1 invite --machine >machine
    [[ $(stat -c %u 1/ringforge-config/tokens.shared) == 4711 ]]
    fails 'restart it' join 2 <machine
    stop 1; start 1
"#;

fn run(script: &str) {
    Shell::default().run_in_own_network(&[SETUP, script].concat());
}

#[test]
fn a_bad_invitation_changes_nothing_and_an_interrupted_join_can_be_repeated() {
    require_root!();
    run(r#"
        on 1 invite --machine --expires 0s >expired
        before=$(cat 1/ringforge-config/*)
        fails 'has expired' join 2 <expired
        fails "a person's invitation" join 2 <alice
        sed s,/rf_,/rm_, alice | fails 'is unknown' join 2
        head -c 120 machine | fails 'copy all of it' join 2
        sed -E 's/sha256-.{8}/sha256-00000000/' machine | fails 'was not sent' join 2
        fails "can't certify" join 2 --host other.example <machine
        fails node_id join 2 --name 'a b' <machine
        fails 'has a pool' join 2 --role storage --pool gpu <machine
        fails 'config.yaml exists' join 1 <machine
        fails 'ringforge join' ringforge login <machine
        fails 'token is unknown' status 1 machine
        [[ -z $(ls -A 2) && $before == "$(cat 1/ringforge-config/*)" ]]

        join 2 --name two <machine
        mv 2/ringforge-config/{config,joining}.yaml
        join 2 --name two --role executor --pool gpu <machine | grep -x 'joined as two'
        join 3 --name two <machine | grep -x 'joined as two-2'
        fails 'on a storage node' on 2 revoke alice
        on 2 config print | grep pool=gpu
        [[ $(stat -c %a 2/ringforge-config/* | sort -u) == 600 && ! -e 2/ringforge-config/ca.key ]]
        on 2 renew --host two.cache.example
        openssl verify -CAfile 1/*/ca.pem -verify_hostname two.cache.example 2/*/node.pem
        RINGFORGE__CLUSTER__SECRET=that-of-another-cluster fails 'different secrets' on 2 renew

        fails two-2 on 1 revoke --machine two
        on 1 revoke --machine two-2
        fails 'was revoked' join 4 <machine
    "#);
}

#[test]
fn no_restart_and_no_old_copy_brings_a_revoked_token_back() {
    require_root!();
    run(r#"
        export RINGFORGE__CLUSTER__JOIN_TIMEOUT=10m
        for n in 2 3; do join $n --name n$n <machine; start $n; done
        on 3 invite bob >bob
        for n in 1 2 3; do status $n alice; status $n bob; done
        cp 2/ringforge-config/tokens.shared old
        on 2 revoke bob
        for n in 1 2 3; do fails 'token is unknown' status $n bob; done
        RINGFORGE__CLUSTER__SECRET=that-of-another-cluster fails 'different secrets' \
            on 3 revoke alice
        eventually fails 'token is unknown' status 2 alice

        cp first-tokens 2/ringforge-config/tokens; cp old 2/ringforge-config/tokens.shared
        eventually cmp {2,3}/ringforge-config/tokens.shared
        for name in alice bob; do fails 'token is unknown' status 2 $name; done

        for n in 1 2 3; do stop $n; done
        for n in 1 2; do cp old $n/ringforge-config/tokens.shared; start $n; done
        eventually fails 'waits for the tokens' status 1 bob
        start 3
        for n in 1 2 3; do eventually status $n admin; fails 'token is unknown' status $n bob; done

        ringforge token local >>3/ringforge-config/tokens
        sed s/cache.example/127.0.0.1/ admin | ringforge login
        eventually bash -c 'ringforge doctor --node | grep "other tokens.*: n3$"'
    "#);
}

#[test]
fn a_majority_that_returns_alone_accepts_no_token_unless_the_operator_says_so() {
    require_root!();
    run(r#"
        export RINGFORGE__CLUSTER__JOIN_TIMEOUT=1s
        join 4 --role executor <machine
        stop 1; start 1
        eventually status 1 alice
        for n in 2 3; do join $n <machine; done
        stop 1
        fails 'were not reached' on 2 revoke alice
        start 3; start 1
        eventually grep 'no token is accepted' 1.log
        for n in 1 3; do fails 'waits for the tokens' status $n alice; done
        start 2
        eventually status 1 admin
        fails 'token is unknown' status 1 alice
        stop 1; stop 2; stop 3
        RINGFORGE__CLUSTER__JOIN_TIMEOUT=0s start 1
        eventually status 1 admin
    "#);
}

#[test]
fn a_node_renews_a_certificate_that_expires_soon() {
    require_root!();
    run(r#"
        join 2 <machine
        openssl req -new -key 2/*/node.key -subj /CN=node -addext subjectAltName=IP:127.0.0.2 |
            openssl x509 -req -copy_extensions copy -CA 1/*/ca.pem -CAkey 1/*/ca.key -out short
        cat short 1/*/ca.pem >2/ringforge-config/node.pem
        fails 'will expire' openssl x509 -checkend 30000000 -in 2/*/node.pem
        start 2
        eventually grep 'reloaded the certificates' 2.log
        openssl x509 -checkend 30000000 -in 2/*/node.pem
        status 2 alice
    "#);
}
