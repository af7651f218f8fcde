# shellcheck shell=bash disable=SC2154
# Plays an operator for $steps steps, with the commands of the guides. After each step:
#
# * Every member can run an action through each node, and no revoked token works at any.
# * If `doctor` has no warning about the farm, it survives a power cut that one machine sleeps through.
#
# Machine 1 keeps its directory for the CA's certificate. A machine that moves gets a new number.
RANDOM=$seed
export RINGFORGE__CLUSTER__JOIN_TIMEOUT=2s RINGFORGE__EXECUTION__ENABLED=true RINGFORGE__EXECUTION__SLOTS=1
storage=(1) executors=() members=(alice) revoked=() count=1 readers=true
on 1 invite rita --role reader >rita
READER='role:reader \* read'

boot() { RINGFORGE__SANDBOX__UID_FIRST=$((3000000 + seed % 100 * 10000 + $1 * 100)) start "$1"; }
pick() { local all=("$@"); chosen=${all[RANDOM % $#]}; }
name_of() { sed -n 's/^  node_id: "\(.*\)"/\1/p' "$1"/*/config.yaml | grep . || hostname; }
without() { printf '%s\n' "${@:2}" | grep -vx -e "$1" -e '' || true; }
is_storage() { [[ " ${storage[*]} " == *" $1 "* ]]; }
drop() {
    mapfile -t storage < <(without "$1" "${storage[@]}")
    mapfile -t executors < <(without "$1" "${executors[@]}")
}

builds() { # MACHINE MEMBER
    RINGFORGE_TOKEN=$(sed 's,.*/,,' "$2") timeout 30 ringforge run --node "grpcs://127.0.0.$1:8980" \
        --ca 1/ringforge-config/ca.pem -- /bin/echo "$SRANDOM"
}

check() { # MACHINE...
    local n name
    for n; do
        for name in "${revoked[@]}"; do
            if status "$n" "$name" &>/dev/null; then echo "$n accepts $name"; false; fi
        done
        for name in "${members[@]}"; do eventually builds "$n" "$name"; done
        for name in "${revoked[@]}"; do fails 'token is unknown' status "$n" "$name"; done
        if $readers; then eventually status "$n" rita; else eventually fails 'does not have' status "$n" rita; fi
    done
}

join_new() { # ROLE
    pick "${storage[@]}"
    ((++count))
    on "$chosen" invite --machine 2>/dev/null | join "$count" --name "n$count" --role "$1"
}

step_join() {
    ((${#storage[@]} < 4)) || return 0
    join_new both; storage+=("$count"); boot "$count"
}

step_join_executor() {
    ((${#executors[@]} < 2)) || return 0
    join_new executor; executors+=("$count"); boot "$count"
}

step_abandon_join() { join_new both; }

# Files that were copied count as a restored backup, so the only storage node keeps its own.
step_change_address() {
    pick "${storage[@]}" "${executors[@]}"
    stop "$chosen"
    if [[ ${storage[*]} == "$chosen" ]]; then
        mv "$chosen" $((++count)); cp -a $count "$chosen"
    else
        cp -a "$chosen" $((++count))
    fi
    sed -i "s,127.0.0.$chosen:,127.0.0.$count:,; s,$HOME/$chosen/,$HOME/$count/," $count/*/config.yaml
    if is_storage "$chosen"; then storage+=("$count"); else executors+=("$count"); fi
    drop "$chosen"
    boot "$count"
}

step_decommission() {
    ((${#storage[@]} > 2)) || return 0
    pick "${storage[@]}"
    drop "$chosen"
    eventually admin "${storage[0]}" decommission "$(name_of "$chosen")"
    stop "$chosen"
}

step_lose_machine() {
    pick "${storage[@]}" "${executors[@]}"
    if ! is_storage "$chosen"; then
        stop "$chosen"; drop "$chosen"
    elif ((${#storage[@]} > 1)); then
        stop "$chosen"; drop "$chosen"
        eventually admin "${storage[0]}" decommission "$(name_of "$chosen")"
    fi
}

step_revoke() {
    pick "${storage[@]}"
    on "$chosen" invite "member$step" >"member$step"
    pick "${storage[@]}"
    on "$chosen" revoke "${members[0]}"
    revoked=("${members[0]}" "${revoked[@]:0:2}") members=("member$step")
}

step_change_grant() {
    pick "${storage[@]}"
    local file=$chosen/ringforge-config/config.yaml
    if $readers && grep -q "$READER" "$file"; then
        sed -i 's/role:reader/role:guest/' "$file" && readers=false
    elif ! $readers && ! grep -q "$READER" "$file"; then
        sed -i 's/role:guest/role:reader/' "$file" && readers=true
    fi
    kill -HUP "${pid[$chosen]}"
}

# The backup is from the machine's first step. A cluster's only storage node has no one to correct it.
step_restore_backup() {
    ((${#storage[@]} > 1)) || return 0
    pick "${storage[@]}" "${executors[@]}"
    stop "$chosen"
    rm -r "$chosen"; mkdir "$chosen"; cp -a "backup$chosen" "$chosen/ringforge-config"
    # No machine calls an executor, so the guide gives it a peer if its backup knows none that runs.
    local n peer=127.0.0.${storage[0]}:7946
    for n in "${storage[@]}"; do
        if is_storage "$chosen" || grep -qF "127.0.0.$n:" "backup$chosen/tokens.shared"; then peer=''; fi
    done
    if [[ $peer ]]; then RINGFORGE__CLUSTER__PEERS=$peer boot "$chosen"; else boot "$chosen"; fi
}

step_let_months_pass() {
    pick "${storage[@]}" "${executors[@]}"
    stop "$chosen"
    age_certificate "$chosen" $((RANDOM % 2 * 100))
    boot "$chosen"
}

cut_power() { # LATE_MACHINE
    local n
    for n in "${storage[@]}" "${executors[@]}"; do stop "$n"; done
    mapfile -t early < <(without "$1" "${storage[@]}" "${executors[@]}")
    for n in "${early[@]}"; do boot "$n"; done
    check "${early[@]}"
    [[ -z $1 ]] || boot "$1"
}

step_cut_power() { cut_power ''; }

stop 1; boot 1
kinds=(join join join_executor abandon_join change_address decommission lose_machine revoke revoke
    change_grant restore_backup let_months_pass cut_power)
for ((step = 0; step < steps; step++)); do
    for n in "${storage[@]}" "${executors[@]}"; do [[ -e backup$n ]] || cp -a "$n/ringforge-config" "backup$n"; done
    pick "${kinds[@]}"
    ((step > 1)) || chosen=join
    echo "step $step after $SECONDS s: $chosen; storage ${storage[*]}; executors ${executors[*]}"
    "step_$chosen"
    check "${storage[@]}" "${executors[@]}"
    admin "${storage[0]}" doctor >report 2>&1 || true
    if grep -q '^0 errors, 0 warnings' report; then
        pick "${storage[@]}"
        grep -q 'loss of any one machine' report || chosen=''
        echo "  power cut; late: $chosen"
        cut_power "$chosen"
        check "${storage[@]}" "${executors[@]}"
    fi
done
eventually says '0 errors, 0 warnings' admin "${storage[0]}" doctor
