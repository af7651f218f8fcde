//! Actions on a node whose disks are full, unfit or lost.

use super::*;
use crate::executor::{persistent_workers::worker_job, usage::usage_of};
use ringforge_tests::pause_point::{NETWORK, PausePoint};

#[tokio::test]
async fn results_and_actions_avoid_a_full_disk_and_actions_one_with_noexec() {
    require_root!();
    let machine = Machine::new(2);
    let paths = machine.all_paths();
    mount(&["-o", "remount,noexec", &paths[0]]);
    let (_node, client) = machine.start(&paths);
    machine.disks[1].fill();
    let script = "cp /bin/true . && ./true && head -c 3000000 /dev/zero >large && sleep 0.5";
    let run = async |_| client.expect_success(&Job::shell(script)).await;
    tokio::join!(futures_util::future::join_all((0..8).map(run)), put_results(&client, "new"));
    assert!(machine.run(&["doctor"]).1.contains("it is mounted with noexec"));
    assert_eq!(count_hits(&client, "new").await, RESULTS);
}

#[tokio::test]
async fn an_action_runs_again_if_its_disk_was_full_for_a_moment() {
    require_root!();
    let (disk, pause) = (Ext4Mount::new("64M", "4096"), PausePoint::new());
    let settings = [
        ("EXECUTION__SLOTS", "2"),
        ("EXECUTION__CPUS_MAX", "2"),
        ("STORE__SEGMENT_BYTES", "1MiB"),
        ("STORE__FREE_BYTES_MIN", "4MiB"),
        NETWORK,
    ];
    let node = Node::start_with(&disk.directory, &settings);
    let client = node.client().await;
    for exit_code in [1, 0] {
        let (job, other) = (pause.shell(&format!("exit {exit_code}")), pause.shell("true"));
        client.put(job.blobs().into_iter().chain(other.blobs())).await;
        let execution = client.start(job.request()).await.unwrap();
        let first_run = pause.wait();
        let other = client.start(other.request()).await.unwrap();
        let other_run = pause.wait();
        disk.fill();
        drop(other_run);
        let status = other.finish().await.unwrap().status.unwrap();
        assert!(status.message.contains("full"), "{status:?}");
        disk.free();
        drop(first_run);
        drop(pause.wait());
        assert_eq!(execution.finish().await.unwrap().result.unwrap().exit_code, exit_code);
    }
}

#[tokio::test]
async fn a_success_is_not_served_if_the_disk_may_have_run_out_between_two_measurements() {
    require_root!();
    let disk = Ext4Mount::new("64M", "4096");
    let settings = [("STORE__SEGMENT_BYTES", "1MiB"), ("STORE__FREE_BYTES_MIN", "16MiB")];
    let node = Node::start_with(&disk.directory, &settings);
    let job = Job::shell("fallocate -l $(($(stat -fc '%a * %S' .) - 4000000)) large");
    let status = try_execute(&node.client().await, &job).await.unwrap_err();
    assert!(status.message.contains("full"), "{status:?}");
}

#[tokio::test]
async fn an_allocation_that_does_not_fit_decides_no_result_and_spares_its_neighbour() {
    require_root!();
    let (disk, pause) = (Ext4Mount::new("64M", "4096"), PausePoint::new());
    let settings = [
        ("EXECUTION__SLOTS", "2"),
        ("EXECUTION__CPUS_MAX", "2"),
        ("STORE__SEGMENT_BYTES", "1MiB"),
        ("STORE__FREE_BYTES_MIN", "16MiB"),
        NETWORK,
    ];
    let node = Node::start_with(&disk.directory, &settings);
    let client = node.client().await;
    let neighbour = pause.shell("true");
    client.put(neighbour.blobs()).await;
    let execution = client.start(neighbour.request()).await.unwrap();
    let only_run = pause.wait();
    for script in
        ["fallocate -l 1G a || true; rm a", "while fallocate -l 5M $((n += 1)); do :; done; rm *"]
    {
        let status = try_execute(&client, &Job::shell(script)).await.unwrap_err();
        assert!(status.message.contains("full"), "{script}: {status:?}");
    }
    client.expect_success(&Job::shell("fallocate -l 12M a; fallocate -l 12M a")).await;
    // XFS would refuse the second call.
    let job = Job::shell("fallocate -l 30M a; fallocate -l 31M a || true; rm a");
    assert!(try_execute(&client, &job).await.unwrap_err().message.contains("full"));
    drop(only_run);
    assert_eq!(execution.finish().await.unwrap().result.unwrap().exit_code, 0);
}

#[tokio::test]
async fn a_persistent_worker_and_a_repeated_run_do_not_hide_an_allocation_that_does_not_fit() {
    require_root!();
    let disk = Ext4Mount::new("256M", "4096");
    let settings = [("STORE__FREE_BYTES_MIN", "1MiB"), ("EXECUTION__PERSISTENT_WORKERS_MAX", "1")];
    let node = Node::start_with(&disk.directory, &settings);
    let client = node.client().await;
    // The measurements miss a call that takes no space, as on XFS. Here that is one beyond the
    // largest file of ext4.
    let interrupted = "import ctypes, os, signal\n\
        signal.signal(signal.SIGALRM, lambda *_: None)\n\
        signal.setitimer(signal.ITIMER_REAL, 1e-4, 1e-4)\n\
        file, fallocate, long = open('a', 'w'), ctypes.CDLL(None).fallocate, ctypes.c_long\n\
        fits = all(fallocate(file.fileno(), 0, long(0), long(1 << 17)) == 0 for _ in range(9999))\n\
        signal.setitimer(signal.ITIMER_REAL, 0)\n\
        if fits: fallocate(file.fileno(), 1, long(0), long(1 << 50))";
    let in_worker = worker_job(&["allocate a 1P --keep-size"]);
    for job in [Job::new(&["/usr/bin/python3", "-c", interrupted]), in_worker] {
        let status = try_execute(&client, &job).await.unwrap_err();
        assert!(status.message.contains("full"), "{status:?}");
    }
    for (bits, fits) in [(20, true), (50, false)] {
        let program = format!(
            "import fcntl, struct\n\
            range = struct.pack('qqq24x', 0, 0, 1 << {bits})\n\
            try: fcntl.ioctl(open('a', 'w'), 0x4030582a, range)\n\
            except OSError: pass"
        );
        let job = Job::new(&["/usr/bin/python3", "-c", &program]);
        assert_eq!(try_execute(&client, &job).await.is_ok(), fits, "FS_IOC_RESVSP64");
    }
    let response = client.run(&worker_job(&["allocate a 20M"])).await;
    assert!(usage_of(&response).worker.is_some(), "{response:?}");
}

#[tokio::test]
async fn allocations_of_several_threads_count_together() {
    require_root!();
    let disk = Ext4Mount::new("1G", "4096");
    let node = Node::start_with(&disk.directory, &[("STORE__FREE_BYTES_MIN", "100MiB")]);
    let client = node.client().await;
    let program = "import os, threading\n\
        barrier = threading.Barrier(2)\n\
        def allocate(name):\n \
            with open(name, 'w') as file:\n  \
                barrier.wait()\n  \
                try: os.posix_fallocate(file.fileno(), 0, 600 << 20); barrier.wait()\n  \
                except OSError: file.truncate(0); barrier.wait()\n \
            os.unlink(name)\n\
        for name in 'ab': threading.Thread(target=allocate, args=name).start()";
    for round in 0..10 {
        let job = Job::new(&["/usr/bin/python3", "-c", program, &round.to_string()]);
        let status = try_execute(&client, &job).await.unwrap_err();
        assert!(status.message.contains("full"), "{status:?}");
    }
}

#[tokio::test]
async fn an_allocation_is_checked_in_every_directory_and_kind_of_sandbox() {
    require_root!();
    let disk = Ext4Mount::new("256M", "4096");
    let settings = [("STORE__FREE_BYTES_MIN", "1MiB"), ("SANDBOX__CONTAINERS_ON_REQUEST", "true")];
    let node = Node::start_with(&disk.directory, &settings);
    let client = node.client().await;
    let engine = "#!/bin/sh\nfallocate -l 1M /run/a && echo API listen on; exec sleep 1000";
    // Enough for an overlay, whose device is not the disk's.
    let inputs = (0..100).fold(InputTree::new(), |tree, at| tree.file(&format!("{at}"), "input"));
    let inputs = inputs.executable("dockerd", engine);
    for (property, directory) in
        [("init-dockerd", "."), ("init-dockerd", "/var/lib/docker"), ("recycle-runner", "/tmp")]
    {
        for (length, fits) in [("1M", true), ("1P", false)] {
            // ext4 refuses the long call at once, so no measurement shows it.
            let job =
                Job::shell(&format!("cd {directory}; touch a; fallocate -nl {length} a || true"));
            let job = job.inputs(inputs.clone()).variable("PATH", "/exec:/usr/bin:/usr/sbin");
            let result = try_execute(&client, &job.platform(&[(property, "true")])).await;
            let is_full = result.as_ref().is_err_and(|status| status.message.contains("full"));
            assert!(result.is_ok() == fits && is_full != fits, "{directory}: {result:?}");
        }
    }
}

#[tokio::test]
async fn allocations_of_several_actions_count_together() {
    require_root!();
    let (disk, pause) = (Ext4Mount::new("1G", "4096"), PausePoint::new());
    let slots = [("EXECUTION__SLOTS", "2"), ("EXECUTION__CPUS_MAX", "2"), NETWORK];
    let node = Node::start_with(
        &disk.directory,
        &[&slots[..], &[("STORE__FREE_BYTES_MIN", "100MiB")]].concat(),
    );
    let client = node.client().await;
    // The kernel refuses it for a file that is open for reading, so this call never gets its space.
    let program = "import ctypes, os, sys\n\
        file, long = os.open('a', os.O_CREAT), ctypes.c_long\n\
        ctypes.CDLL(None).fallocate(file, 0, long(0), long(600 << 20))\n\
        os.spawnv(os.P_WAIT, sys.argv[1], sys.argv[1:])";
    let command = pause.command("", "");
    let arguments = ["/usr/bin/python3", "-c", program].into_iter();
    let unfinished = Job::new(&Vec::from_iter(arguments.chain(command.iter().map(String::as_str))));
    client.put(unfinished.blobs()).await;
    let execution = client.start(unfinished.request()).await.unwrap();
    let paused = pause.wait();
    let job = Job::shell("fallocate -l 600M a");
    assert!(try_execute(&client, &job).await.unwrap_err().message.contains("full"));
    drop(paused);
    assert_eq!(execution.finish().await.unwrap().result.unwrap().exit_code, 0);
    client.expect_success(&job).await;
}

#[tokio::test]
async fn blobs_are_evicted_for_an_allocation() {
    require_root!();
    let disk = Ext4Mount::new("256M", "4096");
    let settings = [
        ("STORE__SEGMENT_BYTES", "1MiB"),
        ("STORE__FREE_BYTES_MIN", "16MiB"),
        ("STORE__LEASE", "1s"),
    ];
    let node = Node::start_with(&disk.directory, &settings);
    let client = node.client().await;
    for number in 0..90 {
        client.put([random_bytes(&number.to_string(), 2 << 20)]).await;
    }
    let job = Job::shell("fallocate -l 55M a");
    client.expect_success(&job).await;
}

#[tokio::test]
async fn actions_and_their_outputs_avoid_a_much_smaller_disk() {
    require_root!();
    let machine = Machine::new(0);
    let [small, limited] = ["32M", "256M"].map(|size| Ext4Mount::new(size, "8192"));
    let (_node, client) = machine.start(&[small.path(), format!("{}=8MiB", limited.path())]);
    let script = "head -c 40000000 /dev/zero >scratch; sleep 1.5; stat -c %d .";
    let run = async |_| client.stdout(&Job::shell(script)).await;
    let devices = futures_util::future::join_all((0..4).map(run)).await;
    assert_eq!(devices, vec![format!("{}\n", machine.data().metadata().unwrap().dev()); 4]);
}

fn mount(arguments: &[&str]) {
    assert!(Command::new("mount").args(arguments).status().unwrap().success());
}

#[tokio::test]
async fn noexec_on_the_only_disk_is_never_an_actions_result() {
    require_root!();
    let disk = Ext4Mount::new("64M", "4096");
    let node = Node::start_with(&disk.directory, &[]);
    let client = node.client().await;
    let job = Job::shell("cp /bin/echo . && ./echo works || echo hidden");
    mount(&["-o", "remount,noexec", &disk.path()]);
    let status = try_execute(&client, &job).await.unwrap_err();
    assert!(status.message.contains("mounted with noexec"), "{status:?}");
    mount(&["-o", "remount,exec", &disk.path()]);
    assert_eq!(client.stdout(&job).await, "works\n");
}

#[tokio::test]
async fn actions_avoid_a_disk_on_which_no_sandbox_works() {
    require_root!();
    let machine = Machine::new(1);
    // A sandbox can't pass the private directory of another user.
    let private = machine.disks[0].directory.join("private");
    fs::create_dir_all(private.join("data")).unwrap();
    fs::write(private.join("data/.ismount"), "").unwrap();
    fs::set_permissions(&private, fs::Permissions::from_mode(0o700)).unwrap();
    std::os::unix::fs::chown(&private, Some(4711), Some(4711)).unwrap();
    let (node, client) = machine.start(&[format!("{}/data", private.display())]);
    let run = async |_| client.expect_success(&Job::shell("sleep 0.5")).await;
    futures_util::future::join_all((0..8).map(run)).await;
    assert!(node.log().contains("no sandbox works on"), "{}", node.log());
}

#[tokio::test]
async fn inputs_and_outputs_of_all_disks_are_linked() {
    require_root!();
    let machine = Machine::new(3);
    let (_node, client) = machine.start(&machine.all_paths());
    let roots: Vec<PathBuf> =
        machine.disks.iter().map(|it| it.directory.clone()).chain([machine.data()]).collect();
    let files_of = |blob: &Digest| {
        let paths =
            roots.iter().map(|root| root.join("cas").join(&blob.hash[..2]).join(&blob.hash));
        paths.filter_map(|path| path.metadata().ok()).collect::<Vec<_>>()
    };
    let inputs = (0..16).map(|at| (format!("in-{at}"), random_bytes(&at.to_string(), 200_000)));
    let (mut tree, mut digests) = (InputTree::new(), Vec::new());
    for (name, input) in inputs {
        digests.extend(client.put([input.clone()]).await);
        tree = tree.file(&name, input);
    }
    let script = "cat in-* > out; stat -c %i out; sleep 2";
    let job = Job::shell(script).inputs(tree).outputs(&["out"]);
    let are_linked = eventually("all inputs are linked", async || {
        digests.iter().all(|input| files_of(input).iter().any(|file| file.nlink() > 1))
    });
    let (inode, ()) = tokio::join!(client.stdout(&job), are_linked);
    let mut devices: Vec<u64> = digests.iter().flat_map(files_of).map(|file| file.dev()).collect();
    devices.sort_unstable();
    devices.dedup();
    assert_eq!(devices.len(), 4);
    let output = client.expect_success(&job).await.output_files.remove(0).digest.unwrap();
    let inodes: Vec<_> =
        files_of(&output).iter().map(|file| format!("{}\n", file.ino() as u32)).collect();
    assert_eq!(inodes, [format!("{}\n", inode.trim().parse::<u64>().unwrap() as u32)]);
}

#[tokio::test]
async fn only_the_runs_on_a_lost_disk_start_again() {
    require_root!();
    let [first, second] = [(); 2].map(|()| Ext4Mount::new("256M", "8192"));
    let settings = [
        ("STORE__DISKS", &*second.path()),
        ("EXECUTION__SLOTS", "2"),
        ("EXECUTION__CPUS_MAX", "2"),
    ];
    let node = Node::start_with(&first.directory, &settings);
    let client = node.client().await;
    fill(&client, "on both disks").await;
    let roots = |disk: &Ext4Mount| {
        let roots = fs::read_dir(disk.directory.join("exec")).unwrap().flatten();
        roots.map(|root| root.path()).filter(|root| root.join("mark").exists()).collect::<Vec<_>>()
    };
    let script = "touch mark; until [ -e end ]; do sleep 0.1; done; cat mark";
    let run = async |number| client.stdout(&Job::shell(&format!("{script} # {number}"))).await;
    let operate = async {
        let both = [&first, &second];
        eventually("both run", async || both.iter().all(|disk| roots(disk).len() == 1)).await;
        fs::write(roots(&first)[0].join("mark"), "first run").unwrap();
        second.destroy();
        eventually("both run on the first disk", async || roots(&first).len() == 2).await;
        roots(&first).iter().for_each(|root| fs::write(root.join("end"), "").unwrap());
    };
    let (one, other, ()) = tokio::join!(run(1), run(2), operate);
    assert_eq!(one + &other, "first run");
}

#[tokio::test]
async fn a_run_is_stopped_when_the_disk_of_its_configured_image_is_lost() {
    require_root!();
    let [first, second] = [(); 2].map(|()| Ext4Mount::new("256M", "8192"));
    let [data, tools] = ["data", "tools"].map(|name| format!("{}/{name}", second.path()));
    [&data, &tools].into_iter().for_each(|directory| fs::create_dir(directory).unwrap());
    fs::write(format!("{data}/.ismount"), "").unwrap();
    ringforge_tests::image::create_with_programs(tools.as_ref(), &["sh", "sleep"]);
    let settings = [
        ("STORE__DISKS", &*data),
        ("SANDBOX__IMAGES", &format!("tools={tools}")),
        ("EXECUTION__SLOTS", "1"),
    ];
    let node = Node::start_with(&first.directory, &settings);
    let job = Job::shell(": >mark; sleep 907");
    let job = job.platform(&[("container-image", "tools")]);
    let root = || {
        let roots = fs::read_dir(first.directory.join("exec")).unwrap().flatten();
        roots.map(|root| root.path()).find(|root| root.join("mark").exists())
    };
    let client = node.client().await;
    client.put(job.blobs()).await;
    let _execution = client.start(job.request()).await.unwrap();
    eventually("it runs on the first disk", async || root().is_some()).await;
    let first_run = root().unwrap().join("first run");
    fs::write(&first_run, "").unwrap();
    second.unmount();
    eventually("the first run is discarded", async || !first_run.exists()).await;
    let status = try_execute(&client, &job).await.unwrap_err();
    assert!(status.message.contains(&format!("the disk of {tools} has failed")), "{status:?}");
    client.expect_success(&Job::shell("true")).await;
}

#[tokio::test]
async fn an_executor_starts_on_a_full_disk_and_frees_space() {
    require_root!();
    let disk = Ext4Mount::new("64M", "4096");
    let settings = [
        ("EXECUTION__ENABLED", "true"),
        ("STORE__LEASE", "1s"),
        ("STORE__SEGMENT_BYTES", "1MiB"),
        ("STORE__FREE_BYTES_MIN", "4MiB"),
    ];
    let node = Node::start_with(&disk.directory, &settings);
    fill(&node.client().await, "first").await;
    assert!(node.stop().success());
    disk.fill();
    let node = Node::start_with(&disk.directory, &settings);
    let (client, job) = (node.client().await, Job::shell("true"));
    eventually("an action runs", async || try_execute(&client, &job).await.is_ok()).await;
}
