//! `vmtest`: the command line of the VM harness, which runs scripts on a real kernel under QEMU.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, Parser, Subcommand};
use vmtest::script::{self, Script};
use vmtest::spec::{GuestFile, parse_size};
use vmtest::{Disk, Spec, Vm, kernel};

#[derive(Debug, Parser)]
#[command(about = "Runs scripts and programs on a real kernel inside QEMU")]
struct Cli {
    #[command(subcommand)]
    command: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Boot a guest and run the scripts in order. Exits with 0 if all of them pass.
    Run(Box<Run>),
    /// Download the kernel if needed, and print its release and path.
    Kernel,
}

#[derive(Debug, Args)]
struct Run {
    /// Run this script in the guest, with the requirements in its `# vm:` lines. May be repeated.
    #[arg(long, required = true)]
    script: Vec<PathBuf>,
    /// Copy this program to /usr/bin of the guest, stripped and with its libraries.
    #[arg(long, num_args = 1..)]
    bin: Vec<PathBuf>,
    /// Copy this file to the guest.
    #[arg(long, value_name = "SRC:DST", num_args = 1..)]
    file: Vec<GuestFile>,
    /// Add a data disk: SIZE[,serial=NAME][,block=4096][,file=PATH].
    #[arg(long, num_args = 1..)]
    disk: Vec<Disk>,
    /// Copy this tool from the host to the guest.
    #[arg(long, num_args = 1..)]
    tool: Vec<String>,
    /// Include this kernel module in the guest.
    #[arg(long, num_args = 1..)]
    module: Vec<String>,
    /// Boot Debian with systemd instead of the minimal guest, from this tar archive made by mmdebstrap.
    #[arg(long, value_name = "TAR")]
    debian: Option<PathBuf>,
    /// Limit each script to this many seconds, instead of the limit that it declares.
    #[arg(long, value_name = "S")]
    timeout: Option<u64>,
    /// Give the guest this much memory.
    #[arg(long, value_name = "SIZE")]
    mem: Option<String>,
    #[arg(long)]
    smp: Option<u32>,
    /// Build the programs that scripts request with `build=` in this cargo workspace.
    #[arg(long, default_value = ".")]
    workspace: PathBuf,
}

fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Verb::Run(run) => run_scripts(*run),
        Verb::Kernel => show_kernel(),
    };
    done.unwrap_or_else(|reason| {
        eprintln!("vmtest: {reason:#}");
        ExitCode::from(2)
    })
}

fn show_kernel() -> Result<ExitCode> {
    let kernel = kernel::resolve(kernel::Suite::from_env())?;
    println!("{} in {}", kernel.release, kernel.root.display());
    Ok(ExitCode::SUCCESS)
}

fn run_scripts(run: Run) -> Result<ExitCode> {
    if let Some(reason) = vmtest::missing_programs() {
        bail!("{reason}");
    }
    let load = |path: &PathBuf| Script::load(path, &run.workspace);
    let scripts = run.script.iter().map(load).collect::<Result<Vec<_>>>()?;
    let builds: Vec<_> = scripts.iter().flat_map(|s| s.builds.clone()).collect();
    let mut needs = Spec {
        debian: run.debian,
        programs: run.bin,
        files: run.file,
        disks: run.disk,
        tools: run.tool,
        modules: run.module,
        // The scripts decide, and one may ask for less than the default.
        memory_bytes: 0,
        ..Spec::default()
    };
    for script in &scripts {
        needs.add(&script.spec);
    }
    let built = script::build_programs(&run.workspace, &builds)?;
    needs.programs.extend(built);
    if let Some(size) = &run.mem {
        needs.memory_bytes = parse_size(size)?;
    }
    needs.cpus = run.smp.unwrap_or(needs.cpus);
    let kernel = kernel::resolve(kernel::Suite::from_env())?;
    eprintln!("vm: booting {} ({needs})", kernel.release);
    let mut vm = None;
    let mut failed = 0_u32;
    for script in &scripts {
        let limit = run.timeout.map_or(script.limit, Duration::from_secs);
        let seen = match script.parts().as_slice() {
            [whole] => {
                let vm = match &mut vm {
                    Some(vm) => vm,
                    none => none.insert(Vm::boot(&kernel, &needs)?),
                };
                vm.echo(true);
                vm.run(whole, limit)?
            }
            parts => {
                vm = None; // stop the shared guest, which would slow the next one down
                vmtest::run_with_cuts(&kernel, &needs, parts, limit, true)?
            }
        };
        if !seen.passed() {
            eprintln!("--- kernel log of {} ---\n{}", script.name, seen.kernel_log);
        }
        for line in &seen.kernel_errors {
            eprintln!("vm: kernel error: {line}");
        }
        let word = if seen.passed() { "ok" } else { "FAILED" };
        let seconds = seen.took.as_secs_f64();
        eprintln!(
            "vm: {} {word} (exit code {}, {seconds:.1} s)",
            script.name, seen.status
        );
        failed += u32::from(!seen.passed());
    }
    Ok(if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
