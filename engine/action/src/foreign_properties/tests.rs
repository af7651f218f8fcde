//! Tests of the translation, with platforms written as `NAME=VALUE NAME=VALUE`.

use super::*;
use crate::for_tests::platform_of;

fn translated(properties: &str, declared: &[&str]) -> Result<String, ExecError> {
    let pairs: Vec<_> = properties.split(' ').filter_map(|one| one.split_once('=')).collect();
    let platform = translate(Some(&platform_of(&pairs)), |name| declared.contains(&name))?;
    let pairs = platform.properties.iter().map(|one| format!("{}={}", one.name, one.value));
    Ok(pairs.collect::<Vec<_>>().join(" "))
}

#[test]
fn foreign_names_become_native_ones() {
    for (foreign, native) in [
        ("", ""),
        ("OSFamily=linux unknown=1 memory=4GiB", "OSFamily=linux unknown=1 memory=4GiB"),
        ("resources:cpu=2 resources:memory=700", "reserved-cpus=2.000 reserved-memory=734003200"),
        ("resources:cpu=0.5 resources:memory=1.0", "reserved-cpus=0.500 reserved-memory=1048576"),
        ("resources:cpu=0 EstimatedMemory=", ""),
        ("Pool=gpu", "pool=gpu"),
        ("choose-queue=gpu Pool=gpu", "pool=gpu"),
        ("Pool=default", ""),
        ("dockerNetwork=off", "network=false"),
        ("dockerNetwork=standard", "network=true"),
        ("block-network=True", "network=false"),
        ("block-network=false dockerNetwork=bridge", "network=true"),
        ("network=off", "network=false"),
        ("dockerNetwork=off network=external", "network=true"),
        (
            "EstimatedCPU=4000m estimatedmemory=2GB",
            "reserved-cpus=4.000 reserved-memory=2147483648",
        ),
        ("EstimatedMemory=1.5g", "reserved-memory=1610612736"),
        ("EstimatedComputeUnits=2", "reserved-cpus=2.000 reserved-memory=5000000000"),
        (
            "EstimatedComputeUnits=2 EstimatedCPU=1",
            "reserved-cpus=1.000 reserved-memory=5000000000",
        ),
        ("EstimatedCPU=1 min-cores=3 resources:cpu=2", "reserved-cpus=3.000"),
        ("min-cores=2 max-cores=4", "cpus=4.000 reserved-cpus=2.000"),
        ("max-cores=4", "cpus=4.000 reserved-cpus=1.000"),
        ("cores=4", "cpus=4.000 reserved-cpus=4.000"),
        ("min-mem=5000000 max-mem=9000000", "memory=9000000 reserved-memory=5000000"),
        ("max-mem=9000000 memory=1GiB", "memory=1GiB"),
        ("dockerUser=7:8", "unixGID=8 unixUID=7"),
        ("dockerUser=root", "unixUID=0"),
        ("container-image=none recycle-runner=true dockerInit=true dockerReuse=True", ""),
        ("dockerPrivileged=False enable-dockerd-tcp=false workload-isolation-type=oci", ""),
        ("dockerDropCapabilities=NET_RAW", ""),
        ("label:action_default=1 InputRootAbsolutePath=/b/src", "input-root=/b/src"),
        ("execroot-path=/a input-root=/b", "input-root=/b"),
        ("dockerSiblingContainers=True", "init-dockerd=true"),
        ("as-nobody=true", "unixGID=65534 unixUID=65534"),
        ("as-nobody=false retry=true process-wrapper=true termination-grace-period=9s", ""),
        ("osfamily=Linux ARCH=arm64 POOL=a", "Arch=arm64 OSFamily=Linux pool=a"),
        ("Container-Image=none Network=off", "network=false"),
        ("container-image=a CONTAINER-IMAGE=b", "container-image=a"),
        ("isa=arm64 MEMORY=1", "isa=arm64 MEMORY=1"),
    ] {
        assert_eq!(translated(foreign, &[]).unwrap(), native, "{foreign}");
        assert_eq!(
            translated(native, &[]).unwrap(),
            native,
            "a second translation changes nothing"
        );
    }
}

#[test]
fn declared_names_stay_and_still_switch_the_network() {
    let declared = [
        "cores",
        "Pool",
        "init-dockerd",
        "dockerNetwork",
        "gpu",
        "label:large",
        "InputRootAbsolutePath",
    ];
    for (foreign, native) in [
        ("cores=all Pool=a init-dockerd=true", "cores=all Pool=a init-dockerd=true"),
        ("dockerNetwork=off", "dockerNetwork=off network=false"),
        ("dockerNetwork=standard", "dockerNetwork=standard network=if-allowed"),
        ("dockerNetwork=other", "dockerNetwork=other"),
        ("dockerNetwork=off network=true", "dockerNetwork=off network=true"),
        ("resources:gpu=1 resources:tpu=1", "gpu=1 resources:tpu=1"),
        ("Resources:gpu=1 label:large=1", "gpu=1 label:large=1"),
        ("InputRootAbsolutePath=/b", "InputRootAbsolutePath=/b input-root=/b"),
    ] {
        assert_eq!(translated(foreign, &declared).unwrap(), native, "{foreign}");
    }
}

#[test]
fn what_would_change_the_result_is_refused_with_a_reason_and_without_its_value() {
    for (foreign, reason) in [
        ("workload-isolation-type=firecracker", "virtual machine"),
        ("enable-dockerd-tcp=true", "its own engine"),
        ("retry=false", "may run again"),
        ("dockerAddCapabilities=SYS_ADMIN", "no privileges"),
        ("dockerUser=builder", "must be numbers"),
        ("dockerDropCapabilities=CHOWN dockerRunAsRoot=true", "runs as root"),
        ("env-var:TOKEN=hunter2", "--action_env"),
        ("container-registry-password=hunter2", "node's configuration"),
    ] {
        let Err(ExecError::NoWorker(why)) = translated(foreign, &[]) else { panic!("{foreign}") };
        let (name, _) = foreign.split_once('=').unwrap();
        assert!(why.contains(name) && why.contains(reason) && !why.contains("hunter2"), "{why}");
    }
}

#[test]
fn malformed_values_and_contradictions_are_invalid() {
    for foreign in [
        "resources:cpu=-1",
        "resources:cpu=NaN",
        "resources:memory=1GB",
        "resources:memory=1e30",
        "EstimatedCPU=m",
        "EstimatedMemory=2XB",
        "EstimatedMemory=2ib",
        "EstimatedComputeUnits=inf",
        "dockerNetwork=on",
        "block-network=1",
        "dockerNetwork=off block-network=false",
        "Pool=a choose-queue=b",
        "osfamily=linux OSFAMILY=darwin",
        "as-nobody=1",
    ] {
        let Err(ExecError::Invalid(why)) = translated(foreign, &[]) else { panic!("{foreign}") };
        assert!(why.contains(foreign.split_once('=').unwrap().0), "{why}");
    }
}

#[test]
fn secrets_and_a_network_are_found_under_the_names_of_all_servers() {
    for (properties, expected) in [
        (&[("OSFamily", "linux"), ("network", "false"), ("env-secrets", "")][..], false),
        (&[("dockerNetwork", "off"), ("block-network", "true")], false),
        (&[("network", "if-allowed")], true),
        (&[("block-network", "false")], true),
        (&[("dockerNetwork", "bridge"), ("EstimatedCPU", "malformed")], true),
        (&[("env-secrets", "KEY")], true),
        (&[("include-secrets", "true")], true),
    ] {
        let platform = crate::for_tests::platform_of(properties);
        assert_eq!(reaches_outside(Some(&platform)), expected, "{properties:?}");
    }
}
