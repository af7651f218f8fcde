//! Python's bytecode in a warm state is used where it is right, and nowhere else.

use crate::auth::warm_state::{RECYCLE, job, warm_start};
use ringforge_tests::{Node, action::InputTree, require_root};

#[tokio::test]
async fn python_gets_no_bytecode_of_another_source_however_a_run_has_reached_that() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let script = "export PYTHONPYCACHEPREFIX=/tmp/pyc PYTHONPATH=a
        import() { /usr/bin/python3 -S -P -c 'import m'; }; . ./step";
    let module = |name: &str| InputTree::new().file("m.py", format!("print('{name}')"));
    // The first step imports `b`, and the next `a`, by the same name.
    for (first, next) in [
        ("mv a c; mv b a; import; mv a b; mv c a", "import"),
        ("mv a/m.py m; ln b/m.py a; import; mv m a/m.py", "import"),
        ("mv a c; ln -s $PWD/b a; import; rm a; mv c a", "import"),
        ("cp -p a/m.py m; cp -p b/m.py a; import; cp -p m a/m.py", "import"),
        ("PYTHONPATH=/proc/self/cwd; cd b; import", "PYTHONPATH=/proc/self/cwd; cd a; import; :"),
        ("PYTHONPATH=/dev/fd/5; exec 5<b; import", "PYTHONPATH=/dev/fd/5; exec 5<a; import; :"),
    ] {
        for (step, expected) in [(first, "b\n"), (next, "a\n")] {
            let inputs = InputTree::new().directory("a", module("a")).directory("b", module("b"));
            let job = job(script).inputs(inputs.file("step", step));
            let job = job.platform(&[RECYCLE, ("runner-recycling-key", first)]);
            assert_eq!(client.stdout(&job).await, expected, "{first}: {step}");
        }
    }
}

#[tokio::test]
async fn python_gets_no_bytecode_that_another_command_has_compiled() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let python = |arguments: &str, source: &'static str| {
        job(&format!("PYTHONPYCACHEPREFIX=/tmp/pyc /usr/bin/python3 {arguments}"))
            .inputs(InputTree::new().file("m.py", source))
    };
    let unchecked = "-m compileall --invalidation-mode unchecked-hash m.py";
    client.expect_success(&python(unchecked, "print(1)")).await;
    assert_eq!(client.stdout(&python("-c 'import m'", "print(1 is 2)")).await, "False\n");
    let strict = client.run(&python("-W error -c 'import m'", "print(1 is 2)")).await;
    assert_eq!(strict.result.unwrap().exit_code, 1);
}

#[tokio::test]
async fn python_keeps_its_bytecode_when_other_inputs_change() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let script =
        "PYTHONPYCACHEPREFIX=$HOME/pyc /usr/bin/python3 -S -v -c 'import kept, edited' 2>&1 |
        sed -n 's/^# code object from .*\\(kept\\|edited\\).*\\.\\(pyc*\\).*/\\1.\\2/p'";
    for (edit, added, expected) in [
        ("1", "a", "kept.py\nedited.py\n"),
        ("2", "b", "kept.pyc\nedited.py\n"),
        ("2", "c", "kept.pyc\nedited.pyc\n"),
    ] {
        let inputs = InputTree::new().file("kept.py", "0").file("edited.py", edit).file(added, "");
        assert_eq!(client.stdout(&job(script).inputs(inputs)).await, expected, "{added}");
    }
}

#[tokio::test]
async fn python_runs_an_edited_module_although_it_is_told_not_to_check_hashes() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let script = "PYTHONPYCACHEPREFIX=/tmp/pyc \
        /usr/bin/python3 -S --check-hash-based-pycs never -c 'import m'";
    for number in [1, 2, 1] {
        let inputs = InputTree::new().file("m.py", format!("print({number})"));
        assert_eq!(client.stdout(&job(script).inputs(inputs)).await, format!("{number}\n"));
    }
    let script = format!("sh step; {script}");
    for (step, expected) in [
        ("sed -i s/1/2/ m.py", "2\n"),
        ("chmod u+w m.py; cat other >m.py", "2\n"),
        ("mv other m.py", "2\n"),
        ("chmod u+w m.py", "1\n"),
    ] {
        for (step, expected) in [(format!("# {step}"), "1\n"), (step.to_owned(), expected)] {
            let inputs = InputTree::new().file("m.py", "print(1)").file("other", "print(2)");
            let job = job(&script).inputs(inputs.file("step", step.clone()));
            assert_eq!(client.stdout(&job).await, expected, "{step}");
        }
    }
}

#[tokio::test]
async fn python_without_hash_checks_runs_a_module_that_is_replaced_for_a_moment() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let script = "import() { PYTHONPYCACHEPREFIX=/tmp/pyc PYTHONPATH=$1 \
        /usr/bin/python3 -S -P --check-hash-based-pycs never -c 'import m'; }; . ./step";
    let package = |name: &str| {
        InputTree::new().directory("p", InputTree::new().file("m.py", format!("print('{name}')")))
    };
    for (path, replace, restore) in [
        ("a/p", "mv a/p/m.py m; cp b/p/m.py a/p", "mv m a/p/m.py"),
        ("a/p", "cp -p a/p/m.py m; chmod u+w a/p/m.py; cat b/p/m.py >a/p/m.py", "cp -p m a/p/m.py"),
        ("a/p", "mv a/p c; cp -r b/p a", "mv a/p d; mv c a/p; touch a/p/new"),
        ("a/p", "mv a c; mv b a", "mv a b; mv c a"),
        ("link/p", "mv link c; ln -s b link", "rm link; mv c link"),
        ("link/p", "mv a c; mv b a", "mv a b; mv c a"),
        ("far/p", "mv empty c; mkdir -p x/y; cp -r b x/a; ln -s x/y empty", "rm empty; mv c empty"),
    ] {
        let replaced = format!("{replace}; import {path}; {restore}");
        for (step, expected) in [(format!("import {path}"), "a\n"), (replaced.clone(), "b\n")] {
            let inputs = InputTree::new().directory("a", package("a")).directory("b", package("b"));
            let inputs = inputs.directory("empty", InputTree::new()).symlink("far", "empty/../a");
            let job = job(script).inputs(inputs.symlink("link", "a").file("step", step.clone()));
            let job = job.platform(&[RECYCLE, ("runner-recycling-key", &replaced)]);
            assert_eq!(client.stdout(&job).await, expected, "{step}");
        }
    }
}

#[tokio::test]
async fn a_command_that_writes_beside_its_sources_runs_once_with_the_other_bytecode() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let script = "chmod u+w a/opened.py; touch a/new b/new b/c/new
        PYTHONPYCACHEPREFIX=/tmp/pyc PYTHONPATH=a:b/c /usr/bin/python3 -S -v \
        -c 'import kept, opened, nested' 2>&1 |
        sed -n 's/^# code object from .*\\(kept\\|opened\\|nested\\).*\\.pyc.*/\\1/p'";
    for (added, expected) in [("1", ""), ("2", "kept\n"), ("3", "kept\n")] {
        let a = InputTree::new().file("kept.py", "0").file("opened.py", "0");
        let b = InputTree::new().directory("c", InputTree::new().file("nested.py", "0"));
        let inputs = InputTree::new().directory("a", a).directory("b", b).file(added, "");
        assert_eq!(client.stdout(&job(script).inputs(inputs)).await, expected, "{added}");
    }
}

#[tokio::test]
async fn python_keeps_its_bytecode_when_a_test_copies_or_links_its_data() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let script = "cp -p data /tmp/copy; ln -sf $PWD/data /tmp/link; rm /tmp/copy /tmp/link
        PYTHONPYCACHEPREFIX=/tmp/pyc /usr/bin/python3 -S -v -c 'import kept' 2>&1 |
        sed -n 's/^# code object from .*kept.*\\.pyc.*/warm/p'";
    for (data, expected) in [("1", ""), ("2", "warm\n")] {
        let inputs = InputTree::new().file("kept.py", "0").file("data", data);
        assert_eq!(client.stdout(&job(script).inputs(inputs)).await, expected, "{data}");
    }
}

#[tokio::test]
async fn python_fails_for_a_compilers_warning_that_has_become_an_error() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    for (file, first) in [("options", "default"), ("pytest.ini", "ignore"), ("other", "ignore")] {
        let script =
            format!("PYTHONPYCACHEPREFIX=/tmp/pyc /usr/bin/python3 -W $(cat {file}) -c 'import m'");
        for (filter, exit_code) in [(first, 0), ("error", 1)] {
            let inputs = InputTree::new().file("m.py", "1 is 2").file(file, filter);
            let result = client.run(&job(&script).inputs(inputs)).await.result.unwrap();
            assert_eq!(result.exit_code, exit_code, "{file}: {filter}");
        }
    }
}

#[tokio::test]
async fn python_gets_no_bytecode_that_an_import_hook_has_changed() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let hook = "from importlib.machinery import SourceFileLoader as Loader
Loader.source_to_code = lambda _, text, path: compile(text.replace(b'1', b'2'), path, 'exec')";
    for (hook, expected) in [(hook, "2\n"), ("", "1\n")] {
        let inputs = InputTree::new().file("m.py", "print(1)").file("hook.py", hook);
        let job = job("PYTHONPYCACHEPREFIX=/tmp/pyc /usr/bin/python3 -c 'import hook, m'");
        assert_eq!(client.stdout(&job.inputs(inputs)).await, expected);
    }
}

#[tokio::test]
async fn python_keeps_the_bytecode_of_each_level_beside_a_module_with_a_warning() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let script = "for level in '' -O -OO; do PYTHONPYCACHEPREFIX=/tmp/pyc /usr/bin/python3 -S -v \
        $level -c 'import warned, kept' 2>&1; done |
        grep -cE 'object from .*(warned|kept).*pyc' || :";
    for (data, expected) in [("1", "0\n"), ("2", "3\n")] {
        let inputs = InputTree::new().file("kept.py", "'a'; assert 1").file("warned.py", "1 is 2");
        assert_eq!(client.stdout(&job(script).inputs(inputs.file("data", data))).await, expected);
    }
}

#[tokio::test]
async fn bytecode_to_which_a_run_has_given_a_hash_is_checked_like_any_other() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    for (mode, directory) in [("checked", "."), ("unchecked", "."), ("unchecked", "/tmp")] {
        let script = format!(
            "export PYTHONPYCACHEPREFIX=/tmp/pyc; f=$(cat filter)
            cat m.py >/tmp/m.py; cd {directory}
            [ $f = error ] || /usr/bin/python3 -m compileall --invalidation-mode {mode}-hash m.py
            /usr/bin/python3 -W $f -c 'import m'"
        );
        for (filter, exit_code) in [("ignore", 0), ("error", 1)] {
            let inputs = InputTree::new().file("m.py", "1 is 2").file("filter", filter);
            let result = client.run(&job(&script).inputs(inputs)).await.result.unwrap();
            assert_eq!(result.exit_code, exit_code, "{mode} in {directory}: {filter}");
        }
    }
}

#[tokio::test]
async fn another_python_among_the_inputs_starts_without_the_bytecode() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let script = "ls /tmp; PYTHONPYCACHEPREFIX=/tmp/pyc /usr/bin/python3 -S -c 'import m'";
    for (step, (python, library, expected)) in
        [("1", "1", ""), ("1", "1", "pyc\n"), ("2", "1", ""), ("2", "2", "")].iter().enumerate()
    {
        let inputs = InputTree::new().file("python3.15", *python).file("libpython3.so", *library);
        let inputs = inputs.file("m.py", "").file("step", step.to_string());
        assert_eq!(client.stdout(&job(script).inputs(inputs)).await, *expected, "{step}");
    }
}

#[tokio::test]
async fn commands_that_have_a_module_at_different_paths_share_its_check() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let long = "d".repeat(250);
    for (directory, checked) in [("a", 2), ("bb", 1), (&long, 2), ("ü", 2)] {
        // Unlike an import, `run_path` leaves the path that is in the bytecode.
        let script = format!(
            "PYTHONPYCACHEPREFIX=/tmp/pyc PYTHONPATH={directory} /usr/bin/python3 -S -v \
            -c 'import warned, kept, runpy; runpy.run_path(kept.__cached__)' 2>/tmp/log
            grep -c 'object from .*kept.*pyc' /tmp/log || :"
        );
        let kept = "print((lambda: 0).__code__.co_filename.split('/')[-2:-1])";
        let modules = InputTree::new().file("kept.py", kept).file("warned.py", "1 is 2");
        let inputs = InputTree::new().directory(directory, modules);
        let report = warm_start(&client.run(&job(&script).inputs(inputs.clone())).await);
        assert_eq!((report.modules_checked, report.modules_not_kept), (checked, 1), "{directory}");
        let output = client.stdout(&job(&script).inputs(inputs.file("new", ""))).await;
        assert_eq!(output, format!("['{directory}']\n['{directory}']\n1\n"));
    }
}

#[tokio::test]
async fn a_confirmed_module_confirms_no_other_source_bytecode_or_python() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let hook = "from importlib.machinery import SourceFileLoader as Loader
Loader.source_to_code = lambda _, text, path: compile(text.replace(b'1', b'2'), path, 'exec')";
    // The second source has the same code as the first, but gets a warning.
    for (step, (source, hook, python, expected)) in [
        (r"print(1, '\\d')", "", "1", (1, 0)),
        (r"print(1, '\d' )", "", "1", (1, 1)),
        (r"print(1, '\\d')", hook, "1", (1, 1)),
        (r"print(1, '\\d')", "", "2", (1, 0)),
        (r"print(1, '\\d')", "", "1", (0, 0)),
    ]
    .into_iter()
    .enumerate()
    {
        let script =
            format!("PYTHONPYCACHEPREFIX=/tmp/pyc /usr/bin/python3 -S main.py step-{step}");
        let inputs = InputTree::new().file("m.py", source).file("python3.15", python);
        let inputs = inputs.file("main.py", format!("{hook}\nimport m"));
        let report = warm_start(&client.run(&job(&script).inputs(inputs)).await);
        assert_eq!((report.modules_checked, report.modules_not_kept), expected, "{step}");
    }
}

#[tokio::test]
async fn bytecode_with_a_second_name_gets_no_hash() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let script = "export PYTHONPYCACHEPREFIX=/tmp/pyc; python='/usr/bin/python3 -S'
        if [ -e link ]; then
            f=$($python -c 'import m; print(m.__cached__)' | tail -n 1); ln $f ${f%.pyc}.opt-1.pyc
        else $python -O -c 'import m'; fi";
    for (file, expected) in [("link", ""), ("other", "False\n")] {
        let inputs = InputTree::new().file("m.py", "print(__debug__)").file(file, "");
        assert_eq!(client.stdout(&job(script).inputs(inputs)).await, expected);
    }
}
