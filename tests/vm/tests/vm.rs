//! Runs every script in `scripts/` as a test. Scripts with equal requirements share a boot.
//!
//! The tests boot a VM, so they run only on request: `cargo test -p vmtest --test vm -- --ignored NAME`. A runner that
//! starts a process per test also works, but boots a guest for each.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::ensure;
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use vmtest::kernel::{self, Kernel, Suite};
use vmtest::script::{self, Script};
use vmtest::{Spec, Vm};

fn main() {
    let mut arguments = Arguments::from_args();
    arguments.test_threads = Some(1); // tests share a guest, which keeps two cores busy
    let scripts = load_scripts();
    let runs = (arguments.ignored || arguments.include_ignored) && !arguments.list;
    let kernel = if runs {
        usable_kernel()
    } else {
        Err("pass --ignored".into())
    };
    if runs
        && !required()
        && let Err(reason) = &kernel
    {
        return println!("vm: {} scripts skipped: {reason}", scripts.len());
    }
    let shared = Arc::new(Mutex::new(None));
    let ends = time_allowed().map(|time| Instant::now() + time);
    let trials = scripts.iter().map(|script| {
        let (script, kernel) = (script.clone(), kernel.clone());
        let (scripts, shared) = (Arc::clone(&scripts), Arc::clone(&shared));
        Trial::ignorable_test(script.name.clone(), move || {
            if ends.is_some_and(|ends| Instant::now() >= ends) {
                return Ok(Completion::ignored_with("no time was left"));
            }
            let mut shared = shared.lock().map_err(|_| "an earlier test panicked")?;
            run(&script, &scripts, &kernel?, &mut shared).map(|()| Completion::Completed)
        })
        .with_ignored_flag(true)
    });
    let mut trials: Vec<Trial> = trials.collect();
    let self_test =
        move || Ok(what_must_fail_fails(&kernel?).map_err(|reason| format!("{reason:#}"))?);
    trials.push(Trial::test("harness_fails_what_must_fail", self_test).with_ignored_flag(true));
    let conclusion = libtest_mimic::run(&arguments, trials);
    drop(shared.lock().map(|mut shared| shared.take())); // exit() drops nothing
    if let (true, late @ 1..) = (runs, conclusion.num_ignored) {
        println!("vm: {late} scripts skipped: no time was left");
    }
    conclusion.exit();
}

/// Tests the harness itself. It must distinguish a non-zero exit code, a timeout, a kernel warning and a panic, and
/// must not report any of them as `passed`.
fn what_must_fail_fails(kernel: &Kernel) -> anyhow::Result<()> {
    let second = Duration::from_secs(1);
    let mut vm = Vm::boot(kernel, &Spec::default())?;
    let seen = vm.run("echo seen; sleep 1000 & exit 3", 30 * second)?;
    ensure!(
        seen.status == 3 && !seen.passed() && seen.output == "seen\n",
        "exit 3: {seen:?}"
    );
    let seen = vm.run("ps | grep -c '[s]leep 1000'", 30 * second)?;
    ensure!(
        seen.output == "0\n",
        "the previous script left a process: {seen:?}"
    );
    let seen = vm.run("sleep 1000", second)?;
    ensure!(
        seen.status == 124 && !seen.passed(),
        "past its limit: {seen:?}"
    );
    let seen = vm.run("echo 'WARNING: at x.c:1' > /dev/kmsg", 30 * second)?;
    ensure!(
        seen.status == 0 && !seen.passed(),
        "a kernel warning: {seen:?}"
    );
    let seen = vm.run("uname -r", 30 * second)?;
    ensure!(
        seen.passed() && seen.output.trim() == kernel.release,
        "a good script: {seen:?}"
    );
    let lost = vm.run("echo c > /proc/sysrq-trigger", 30 * second);
    let message = lost
        .err()
        .map(|reason| format!("{reason:#}"))
        .unwrap_or_default();
    ensure!(
        message.contains("Kernel panic") && vm.is_lost(),
        "a panic: {message:?}"
    );
    Ok(())
}

/// Returns true if a machine that cannot run VMs fails the tests instead of skipping them. CI sets this.
fn required() -> bool {
    std::env::var_os("UBS_VM_REQUIRED").is_some_and(|v| v == "1")
}

/// Returns the time after which no further script is started (`UBS_VM_SECONDS`), which bounds runs on slow machines.
fn time_allowed() -> Option<Duration> {
    let seconds = std::env::var("UBS_VM_SECONDS").ok()?;
    let parsed = seconds.parse().map(Duration::from_secs);
    Some(
        parsed.unwrap_or_else(|reason| {
            panic!("UBS_VM_SECONDS={seconds}: {reason}; a number is needed")
        }),
    )
}

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Loads the scripts, ordered so that those that share a boot are adjacent.
fn load_scripts() -> Arc<Vec<Script>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts");
    let mut scripts =
        script::load_folder(&dir, &workspace()).unwrap_or_else(|reason| panic!("{reason:#}"));
    scripts.sort_by(|a, b| (a.alone, &a.spec, &a.name).cmp(&(b.alone, &b.spec, &b.name)));
    Arc::new(scripts)
}

fn usable_kernel() -> Result<Kernel, String> {
    match vmtest::missing_programs() {
        Some(reason) => Err(reason),
        None => kernel::resolve(Suite::from_env()).map_err(|reason| format!("{reason:#}")),
    }
}

/// The running guest and the spec that it was booted for.
type Shared = Option<(Spec, Vm)>;

fn run(
    script: &Script,
    all: &[Script],
    kernel: &Kernel,
    shared: &mut Shared,
) -> Result<(), Failed> {
    let seen = match script.parts().as_slice() {
        [whole] => {
            let reusable = shared
                .as_ref()
                .is_some_and(|(spec, vm)| *spec == script.spec && !vm.is_lost());
            if script.alone || !reusable {
                *shared = None; // stop the previous guest before this one starts
                let vm = Vm::boot(kernel, &spec_of(script, all)?);
                let vm = vm.map_err(|reason| format!("{reason:#}"))?;
                *shared = Some((script.spec.clone(), vm));
            }
            let Some((_, vm)) = shared.as_mut() else {
                return Err("no guest".into());
            };
            vm.run(whole, script.limit)
        }
        parts => {
            *shared = None;
            let spec = spec_of(script, all)?;
            vmtest::run_with_cuts(kernel, &spec, parts, script.limit, false)
        }
    };
    let seen = seen.map_err(|reason| format!("{reason:#}"))?;
    if script.alone || !seen.passed() {
        *shared = None; // a failed script may leave anything behind
    }
    if seen.passed() {
        return Ok(());
    }
    let kernel_errors = seen.kernel_errors.join("\n");
    let (status, output, log) = (seen.status, &seen.output, &seen.kernel_log);
    Err(format!(
        "exit code {status}\n{output}\n--- kernel ---\n{log}\n--- kernel errors ---\n{kernel_errors}"
    )
    .into())
}

/// Builds the programs of all scripts that share a guest with `script`, and returns the spec of that guest.
fn spec_of(script: &Script, all: &[Script]) -> Result<Spec, Failed> {
    let sharing = all
        .iter()
        .filter(|s| !script.alone && !s.alone && s.spec == script.spec);
    let builds: BTreeSet<_> = sharing
        .chain([script])
        .flat_map(|s| s.builds.iter().cloned())
        .collect();
    let builds: Vec<_> = builds.into_iter().collect();
    let programs =
        script::build_programs(&workspace(), &builds).map_err(|reason| format!("{reason:#}"))?;
    Ok(Spec {
        programs,
        ..script.spec.clone()
    })
}
