//! The optimised build of `install.sh`, in a clone whose crate is tiny.

use std::path::Path;
use std::process::Command;

use super::piped::{ROOT, shell_in};
use crate::support::machine::Machine;
use crate::support::{Scratch, run};

const MANIFEST: &str = r#"
[package]
name = "sampan"
edition = "2024"
[profile.dist]
inherits = "release"
lto = "fat"
codegen-units = 1
[workspace]
"#;
/// The list of hot functions names `hot`, and not `cold`.
const MAIN: &str = r#"
struct Marker;
#[inline(never)]
fn hot<T>(_: T) { println!("ran: {:?}", std::env::args().nth(1)); }
#[inline(never)]
fn cold() { eprintln!("{}", std::process::id()); }
fn main() { hot(Marker); cold(); }
"#;
/// The name of `hot` in some other build, with other hashes and offsets.
const V0_NAME: &str = "_RINvCs012345678_6sampan3hotNtB0_6MarkerEB0_.42";

fn tiny_clone(directory: &Path) {
    shell_in(
        directory,
        &format!(
            "mkdir src packaging && cp {ROOT}/install.sh . && cd packaging
             cp {ROOT}/packaging/linker-script {ROOT}/packaging/hot-functions.txt .
             export PYTHONPATH={ROOT}/tests/bench/node
             pattern() {{ python3 -B -c 'import symbols, sys; print(symbols.pattern_for(sys.argv[1]))' $1; }}
             pattern {V0_NAME} >>hot-functions.txt"
        ),
    );
    std::fs::write(directory.join("Cargo.toml"), MANIFEST).unwrap();
    std::fs::write(directory.join("src/main.rs"), MAIN).unwrap();
}

fn set_meminfo(machine: &Machine, text: &str) {
    machine.shell(&format!(
        "echo '{text}' >/run/meminfo && mount --bind /run/meminfo /proc/meminfo"
    ));
}

fn available(gib: u64) -> String {
    format!("MemAvailable: {} kB", gib << 20)
}

#[test]
fn functions_are_ordered_where_the_linker_can() {
    let (clone, machine) = (Scratch::new("order"), Machine::new("order"));
    tiny_clone(clone.path());
    set_meminfo(&machine, &available(64));
    let toolchain = Path::new(env!("CARGO")).parent().unwrap();
    let path = format!("{}:/usr/local/bin:/usr/bin:/bin", toolchain.display());
    run(Command::new(env!("CARGO"))
        .args(["generate-lockfile", "--offline"])
        .env("PATH", &path)
        .current_dir(clone.path()));
    // gold takes no such script, but not every system has it.
    machine.fake(
        "cc-without-scripts",
        r#"case "$*" in *" -T/"*) exit 1 ;; esac; exec cc "$@""#,
    );

    for (flags, expected_section) in [
        ("", ".text.hot"),
        ("-C link-arg=-fuse-ld=bfd", ".text.hot"),
        ("-C linker=cc-without-scripts", ".text"),
    ] {
        let said = run(machine
            .command("sh")
            .arg(clone.path().join("install.sh"))
            .envs([("PATH", path.as_str()), ("RUSTFLAGS", flags)])
            .env_remove("CARGO_TARGET_DIR"));
        assert!(said.contains(r#"ran: Some("install")"#), "{flags}: {said}");
        let is_ordered = expected_section == ".text.hot";
        assert_eq!(said.contains("cannot order"), !is_ordered, "{said}");

        let symbols = shell_in(clone.path(), "objdump --syms target/dist/sampan");
        let section_of = |function: &str| {
            let line = symbols.lines().find(|line| line.contains(function));
            let mut words = line.expect(function).split_whitespace();
            words.find(|word| word.starts_with('.')).unwrap()
        };
        assert_eq!(section_of("6sampan3hot"), expected_section, "{flags}");
        assert_eq!(section_of("6sampan4cold"), ".text", "{flags}");

        // With all functions in one statement, GNU ld links the real executable for more than ten minutes.
        let script = shell_in(clone.path(), "cat target/*.ld && rm target/*.ld");
        if flags.ends_with("bfd") {
            let functions = script.matches(".text.unlikely.").count();
            assert_eq!(script.matches("*(").count(), functions);
        }
    }
}

#[test]
fn the_profile_follows_the_memory_that_the_link_needs() {
    let (clone, machine) = (Scratch::new("memory"), Machine::new("memory"));
    tiny_clone(clone.path());
    // The script's last line runs it. Without that line, it only defines its functions.
    shell_in(
        clone.path(),
        r#"sed -i '$d' install.sh
        echo 'set -eu; arch=$1 is_cross=$2 here=/nowhere; cargo_build() { echo "built $profile"; }; link_natively() { cargo_build; }; build_optimised' >>install.sh"#,
    );
    machine.fake(
        "sysctl",
        r#"[ "$*" = '-n hw.memsize' ] && [ -n "$MAC_GIB" ] && echo $((MAC_GIB << 30))"#,
    );

    for (meminfo, mac_gib, arch, is_cross, expected) in [
        (available(6), "", "amd64", "0", "release"),
        (available(7), "", "amd64", "0", "dist"),
        (available(7), "", "amd64", "1", "dist"),
        (available(6), "", "arm64", "1", "release"),
        (available(7), "", "arm64", "0", "dist"),
        (available(7), "", "arm64", "1", "dist"),
        (available(7), "", "armv7", "1", "dist"),
        (String::new(), "8", "arm64", "1", "release"),
        (String::new(), "16", "arm64", "1", "dist"),
        (String::new(), "", "arm64", "1", "release"),
    ] {
        set_meminfo(&machine, &meminfo);
        let said = run(machine
            .command("sh")
            .arg(clone.path().join("install.sh"))
            .args([arch, is_cross])
            .envs([
                ("PATH", "/usr/local/bin:/usr/bin:/bin"),
                ("MAC_GIB", mac_gib),
            ]));
        let case = format!("{meminfo:?}, {mac_gib:?}, {arch}, {is_cross}: {said}");
        assert!(said.ends_with(&format!("built {expected}\n")), "{case}");
        assert_eq!(
            said.contains("will be larger"),
            expected == "release",
            "{case}"
        );
    }
}
