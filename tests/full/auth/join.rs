//! `ringforge join`, and the tokens and certificates of its clusters. Each test is a script in a
//! network of its own, in which the machine `N` has the address 127.0.0.N.

use ringforge_tests::{docs::Shell, require_root};

const FUNCTIONS: &str = include_str!("machines.sh");
const SETUP: &str = r#"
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
    Shell::default().run_in_own_network(&[FUNCTIONS, SETUP, script].concat());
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

        fails 'at most 254' on 1 invite $(printf %0255d 0)
        on 1 revoke --machine two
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
fn a_cluster_returns_without_one_storage_node_but_not_from_backups_or_without_two() {
    require_root!();
    run(r#"
        export RINGFORGE__CLUSTER__JOIN_TIMEOUT=1s
        for n in 2 3; do join $n --name n$n <machine; start $n; eventually status $n alice; done
        join 4 --name abandoned <machine
        on 1 revoke --machine abandoned
        for n in 1 2; do cp -a $n backup$n; done
        on 2 revoke alice
        for n in 1 2 3; do stop $n; done
        start 1; start 2
        for n in 1 2; do eventually fails 'token is unknown' status $n alice; status $n admin; done
        eventually says 'without n3, `revoke` fails' admin 1 doctor
        on 1 invite bob >bob
        fails 'n3: ' on 1 revoke bob
        stop 1; stop 2

        start 3
        eventually grep 'no token is accepted.*n2' 3.log
        fails 'revoke --machine' status 3 admin
        fails 'follow the advice' admin 3 doctor
        stop 3

        for n in 1 2; do rm -r $n; cp -a backup$n $n; start $n; done
        for n in 1 2; do eventually grep 'no token is accepted' $n.log; done
        eventually fails 'storage nodes n3' status 1 alice
        stop 1
        RINGFORGE__CLUSTER__JOIN_TIMEOUT=0s start 1
        eventually status 1 admin
        start 3
        for n in 1 2 3; do eventually fails 'token is unknown' status $n alice; done
    "#);
}

#[test]
fn an_executor_without_storage_nodes_accepts_no_token_and_one_that_has_left_is_forgotten() {
    require_root!();
    run(r#"
        for n in 2 3; do join $n --name e$n --role executor <machine; start $n; done
        for n in 2 3; do eventually status $n alice; done
        stop 3; stop 1
        eventually fails 'waits for the tokens' status 2 alice
        start 1
        eventually status 2 alice
        says 'accept no token; e3' on 1 revoke alice
        fails 'token is unknown' status 2 alice
        eventually grep '"is_removed": true' 1/*/tokens.shared
        on 1 invite bob >bob
        [[ $(on 1 revoke bob 2>&1) == 'revoked bob' && ! -e 2/ringforge-config/ca.key ]]
        join 4 --name e3 --role executor <machine | grep -x 'joined as e3-2'
    "#);
}

#[test]
fn executors_follow_the_only_storage_node_to_another_address() {
    require_root!();
    run(r#"
        for n in 2 3; do join $n --name e$n --role executor <machine; start $n; done
        for n in 2 3; do eventually status $n alice; done
        stop 3; stop 1
        mv 1 4; cp -a 4 1
        sed -i "s,127.0.0.1:,127.0.0.4:,; s,$HOME/1/,$HOME/4/," 4/*/config.yaml
        start 4; start 3
        for n in 2 3; do eventually grep "joined the cluster node=e$n" 4.log; done
        for n in 2 3; do eventually status $n alice; done
    "#);
}

#[test]
fn a_restored_executor_finds_storage_nodes_that_its_backup_does_not_list() {
    require_root!();
    run(r#"
        export RINGFORGE__CLUSTER__JOIN_TIMEOUT=2s
        join 2 --name e2 --role executor <machine
        join 3 --name n3 <machine; start 3
        eventually status 3 alice
        stop 1
        [[ $(<2/ringforge-config/tokens.shared) != *127.0.0.3* ]]
        RINGFORGE__CLUSTER__PEERS=127.0.0.3:7946 start 2
        eventually status 2 alice
    "#);
}

#[test]
fn grants_are_shared_and_doctor_names_other_differences() {
    require_root!();
    run(r#"
        on 1 invite rita --role reader >rita
        tar cf backup.tar --exclude tokens.stamp 1/ringforge-config
        join 2 --name n2 <machine
        RINGFORGE__CLUSTER__POOL_WAIT=7m start 2
        eventually status 2 rita
        sed -i /role:reader/d 1/*/config.yaml; kill -HUP ${pid[1]}
        eventually fails 'does not have' status 2 rita
        eventually says '7m on n2' admin 1 doctor
        if says 'the grant' admin 1 doctor; then false; fi

        stop 2
        sed -i 's/role:ci/role:robot/' 2/*/config.yaml
        start 2
        eventually on 1 invite robby --role robot
        for n in 1 2; do fails 'does not have' status $n rita; done
        fails 'no role reader' on 2 invite ralf --role reader

        on 2 revoke alice
        stop 1; stop 2
        tar xf backup.tar
        RINGFORGE__CLUSTER__JOIN_TIMEOUT=1s start 1
        eventually grep 'no token is accepted' 1.log
        fails 'is a copy' status 1 alice
        start 2
        for n in 1 2; do eventually fails 'does not have' status $n rita; done
    "#);
}

#[test]
fn a_year_of_random_changes() {
    require_root!();
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u32>().unwrap());
    let seed = number("RINGFORGE_YEAR_SEED").unwrap_or(1);
    let steps = number("RINGFORGE_YEAR_STEPS").unwrap_or(6);
    run(&format!("seed={seed} steps={steps}\n{}", include_str!("year.sh")));
}

#[test]
fn an_executor_whose_backup_knows_no_running_machine_rejoins_through_a_peer() {
    require_root!();
    run(r#"
        join 3 --role executor <machine
        join 2 --name n2 <machine; start 2
        eventually status 2 alice
        stop 1; eventually admin 2 decommission "$(hostname)"
        RINGFORGE__CLUSTER__JOIN_TIMEOUT=1s start 3
        eventually fails 'cluster.peers' status 3 alice
        stop 3; RINGFORGE__CLUSTER__PEERS=127.0.0.2:7946 start 3
        eventually status 3 alice
        stop 3; start 3
        eventually status 3 alice
    "#);
}

#[test]
fn a_node_renews_its_certificate_even_if_that_has_expired_or_the_first_machine_is_lost() {
    require_root!();
    run(r#"
        is_renewed() { openssl x509 -checkend 30000000 -in $1/*/node.pem; }
        join 2 --name n2 <machine; join 3 --role executor <machine
        age_certificate 2 30; age_certificate 3 0
        fails 'will expire' is_renewed 2
        start 2
        is_renewed 2
        eventually status 2 alice
        eventually says "the loss of any one machine; the CA's key is on" admin 2 doctor
        age_certificate 2 9
        says 'has not been renewed on n2' admin 1 doctor
        stop 1; stop 2
        env -C 3 ringforge serve >3.log 2>&1 &
        eventually grep 'ringforge renew' 3.log
        RINGFORGE__CLUSTER__JOIN_TIMEOUT=1s start 2
        eventually is_renewed 3
        eventually status 3 alice
        on 2 invite --machine | join 4

        on 5 init --host 127.0.0.5 --listen 127.0.0.5:8980
        cp 5/*/ca.* 1/ringforge-config
        age_certificate 5 0
        start 5
        is_renewed 5
    "#);
}
