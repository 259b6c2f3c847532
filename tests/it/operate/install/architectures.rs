//! Which executable a machine gets, and what a cross build asks for.

use super::piped::stub_release;
use crate::support::machine::{Machine, fails};
use crate::support::run;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// The machine field of an ELF header, for printf.
const ARM64: &str = r"\267";
const ARMV7: &str = r"\050";

fn pretend(machine: &Machine, cpu: &str, bits: u8) {
    machine.fake(
        "uname",
        &format!("[ \"$1\" = -m ] && echo {cpu} || echo Linux"),
    );
    machine.fake("getconf", &format!("echo {bits}"));
}

fn write_elf_header(machine: &Machine, path: &str, architecture: &str) {
    machine.shell(&format!(
        r"printf '\177ELF%014d{architecture}\000' 0 >{path} && chmod +x {path}"
    ));
}

#[test]
fn a_machine_gets_the_executable_that_suits_its_containerd() {
    let (scratch, machine) = (stub_release(), Machine::new("arch"));
    let web = scratch.path().join("web");
    let _server = machine.serve(&web);
    let gets = |cpu: &str, bits: u8, expected: &str| {
        pretend(&machine, cpu, bits);
        let line = format!("sh <{}/install.sh", web.display());
        let mut install = machine.command("sh");
        install.args(["-c", &line]);
        let said = run(install.env("PATH", "/usr/local/bin:/usr/bin:/bin"));
        let file = format!("/sampan-linux-{expected}.gz");
        assert!(said.contains(&file), "{cpu} with {bits} bits: {said}");
    };
    let containerd = "/usr/local/bin/containerd";

    machine.fake("containerd", "");
    gets("x86_64", 64, "amd64");
    gets("armv7l", 32, "armv7");
    gets("aarch64", 64, "arm64");
    gets("aarch64", 32, "armv7");
    gets("armv8l", 32, "armv7");

    write_elf_header(&machine, containerd, ARM64);
    gets("aarch64", 32, "arm64");
    write_elf_header(&machine, containerd, ARMV7);
    gets("aarch64", 64, "armv7");

    // An installed node keeps its architecture.
    write_elf_header(&machine, "/run/sampan", ARM64);
    machine.shell("mkdir /etc/sampan && echo file /run/sampan >/etc/sampan/installed");
    gets("aarch64", 32, "arm64");
    machine.shell("rm -r /etc/sampan /run/sampan /usr/local/bin/containerd");
}

#[test]
fn armv6_is_refused_before_any_build() {
    let machine = Machine::new("armv6");
    machine.fake("cargo", "echo cargo 1.100.0");
    for (cpu, reason) in [
        ("armv6l", "needs ARMv7"),
        ("armv5tel", "needs ARMv7"),
        ("riscv64", "only on amd64, arm64 and armv7"),
    ] {
        pretend(&machine, cpu, 32);
        let mut install = machine.install(&["--quick"]);
        install.env("PATH", "/usr/local/bin:/usr/bin:/bin");
        let told = fails(install.env_remove("SAMPAN_BINARY"));
        assert!(told.contains(reason), "{told}");
        let calls = machine.calls().join("\n");
        assert!(!calls.contains("cargo"), "{calls}");
    }

    let preinst = || {
        let mut script = machine.command("sh");
        script.args([&format!("{ROOT}/packaging/deb/preinst"), "install"]);
        script
    };
    pretend(&machine, "armv6l", 32);
    assert!(fails(&mut preinst()).contains("needs ARMv7"));
    pretend(&machine, "armv7l", 32);
    run(&mut preinst());
}

#[test]
fn a_release_names_every_missing_tool_before_it_builds() {
    let machine = Machine::new("cross");
    machine.fake("cargo", "");
    machine.fake("rustc", "echo /absent");
    machine.hide("cargo-zigbuild");
    let mut release = machine.command(&format!("{ROOT}/packaging/release"));
    release.args(["--url=http://release.test", "--out=/run/out"]);
    release.env("PATH", "/usr/local/bin:/usr/bin:/bin");
    let told = fails(release.env("HOME", "/absent"));
    for remedy in [
        "rustup target add x86_64-unknown-linux-musl aarch64-unknown-linux-musl\n",
        "needs Rust 1.100",
        "rustup component add rust-src",
        "pipx install cargo-zigbuild",
    ] {
        assert!(told.contains(remedy), "{told}");
    }
    let calls = machine.calls().join("\n");
    assert!(!calls.contains("cargo "), "{calls}");
}
