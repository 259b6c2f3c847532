//! The sandbox ("pause") image, built in so that no node has to pull one.
//!
//! Its only program holds a pod's namespaces: it sleeps, exits on SIGTERM and SIGINT, and as PID 1
//! of a shared PID namespace lets the kernel reap orphans (SIGCHLD ignored). That is so little that
//! it is written as machine code: a static ELF file of some 400 bytes. Before it sleeps it blocks
//! all other system calls with seccomp, which spares runc compiling the default profile's 350 or so
//! rules at every pod start. `crictl inspectp` therefore shows no profile, but `/proc/PID/status`
//! shows the filter. On a kernel without seccomp filters it still sleeps, as an unprivileged user.

use bytes::Bytes;
use sampan_cri::import::{self, Bundle, Importer, oci};

/// The image name, unless `--pause-image` is set. It is under `localhost` so that a runtime that
/// lacks the image cannot pull a third party's.
pub const NAME: &str = sampan_cri::image::PAUSE_IMAGE;
/// A second name of the same image, which existing workloads may use.
const ALIAS: &str = "sampan.io/pause:1";

/// Imports the image unless the runtime has it under both names.
pub async fn ensure(importer: &Importer) -> Result<(), import::Error> {
    // Pods that start together would otherwise all import it.
    static IMPORTING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let Some(bundle) = bundle() else {
        tracing::warn!("no built-in sandbox image for this architecture; set --pause-image");
        return Ok(());
    };
    let _permit = IMPORTING.lock().await;
    if !importer.has_exactly(&bundle).await? {
        importer.import(&bundle).await?;
    }
    Ok(())
}

/// The image for this machine; `None` on an architecture that has no program here.
pub fn bundle() -> Option<Bundle> {
    let program = program(std::env::consts::ARCH)?;
    let layer = layer(&program);
    let mut config = serde_json::json!({
        "architecture": oci::host_architecture(),
        "os": "linux",
        "config": {
            "User": "65535:65535",
            "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
            "Entrypoint": ["/pause"],
            "WorkingDir": "/",
        },
        "rootfs": {"type": "layers", "diff_ids": [oci::digest(&layer)]},
    });
    if oci::host_architecture() == "arm" {
        config["variant"] = "v7".into();
    }
    let mut bundle = Bundle::from_memory(NAME, layer, &config);
    let mut alias = bundle.images.first()?.clone();
    alias.name = ALIAS.to_owned();
    bundle.images.push(alias);
    Some(bundle)
}

const BASE: u64 = 0x40_0000;
/// The offset of the code. The headers of a 32-bit file are shorter, and padded.
const HEADERS: u64 = 64 + 56;
const SIGINT: u32 = 2;
const SIGTERM: u32 = 15;
const SIGCHLD: u32 = 17;
const SET_SECCOMP: u32 = 22;
const SET_NO_NEW_PRIVS: u32 = 38;
const MODE_FILTER: u32 = 2;

/// The addresses of the two `sigaction` structures, the `sock_fprog` after the code, and the exit
/// routine.
struct Addresses {
    ignore: u64,
    end: u64,
    filter: u64,
    exit: u64,
}

struct Architecture {
    machine: u16,
    is_64_bit: bool,
    /// `e_flags` of the ELF header.
    elf_flags: u32,
    /// Flags and restorer as the kernel insists on them; our handler never returns.
    action_flags: u64,
    /// The system calls that sleep and that end the process.
    calls: [u32; 2],
    code: fn(&Addresses) -> Vec<u8>,
    /// The length of the code and the offset of its exit routine.
    length: u64,
    exit_at: u64,
}

const X86_64: Architecture = Architecture {
    machine: 62,
    is_64_bit: true,
    elf_flags: 0,
    action_flags: 0x0400_0000,
    calls: [34, 231],
    code: x86_64,
    length: 3 * 25 + 2 * 28 + 9 + 9,
    exit_at: 3 * 25 + 2 * 28 + 9,
};

const AARCH64: Architecture = Architecture {
    machine: 183,
    is_64_bit: true,
    elf_flags: 0,
    action_flags: 0,
    calls: [73, 94],
    code: aarch64,
    length: (3 * 6 + 2 * 7 + 8 + 3) * 4,
    exit_at: (3 * 6 + 2 * 7 + 8) * 4,
};

const ARMV7: Architecture = Architecture {
    machine: 40,
    is_64_bit: false,
    // Version 5 of the EABI.
    elf_flags: 0x0500_0000,
    action_flags: 0,
    calls: [29, 248],
    code: armv7,
    length: (3 * 11 + 2 * 13 + 4 + 5) * 4,
    exit_at: (3 * 11 + 2 * 13 + 4) * 4,
};

impl Architecture {
    /// Encodes values that are as wide as a pointer. All of ours fit in 32 bits.
    fn words(&self, values: &[u64]) -> Vec<u8> {
        let width = if self.is_64_bit { 8 } else { 4 };
        let bytes = |value: &u64| value.to_le_bytes().into_iter().take(width);
        values.iter().flat_map(bytes).collect()
    }
}

fn program(architecture: &str) -> Option<Vec<u8>> {
    let target = match architecture {
        "x86_64" => X86_64,
        "aarch64" => AARCH64,
        "arm" => ARMV7,
        _ => return None,
    };
    let data = (HEADERS + target.length).next_multiple_of(8);
    let addresses = Addresses {
        ignore: BASE + data,
        end: BASE + data + 32,
        filter: BASE + data + 64,
        exit: BASE + HEADERS + target.exit_at,
    };
    let filter = filter(&target, addresses.filter);
    let mut file = headers(&target, data + 64 + filter.len() as u64);
    file.extend((target.code)(&addresses));
    file.resize(data as usize, 0);
    // handler, flags, restorer, mask; handler 1 is SIG_IGN.
    for handler in [1, addresses.exit] {
        let mut action = target.words(&[handler, target.action_flags, addresses.exit]);
        action.resize(32, 0);
        file.extend(action);
    }
    file.extend(filter);
    Some(file)
}

/// A `sock_fprog` located at `at`, and its program: every call but the target's two fails with
/// EPERM.
fn filter(target: &Architecture, at: u64) -> Vec<u8> {
    const LOAD: u16 = 0x20;
    const EQUALS: u16 = 0x15;
    const RETURN: u16 = 0x06;
    // `AUDIT_ARCH_*`: the flags for little-endian and for 64 bits, and the machine.
    let architecture =
        0x4000_0000 | (u32::from(target.is_64_bit) << 31) | u32::from(target.machine);
    // Opcode, jump offsets if true and if false, operand.
    let steps: [(u16, [u8; 2], u32); 7] = [
        (LOAD, [0, 0], 4),
        (EQUALS, [0, 3], architecture),
        (LOAD, [0, 0], 0),
        (EQUALS, [2, 0], target.calls[0]),
        (EQUALS, [1, 0], target.calls[1]),
        (RETURN, [0, 0], 0x0005_0001),
        (RETURN, [0, 0], 0x7fff_0000),
    ];
    let mut out = target.words(&[steps.len() as u64, at + 16]);
    out.resize(16, 0);
    for (operation, skips, operand) in steps {
        out.extend(operation.to_le_bytes());
        out.extend(skips);
        out.extend(operand.to_le_bytes());
    }
    out
}

/// ELF header and one segment, readable and executable, that holds the whole file.
fn headers(target: &Architecture, size: u64) -> Vec<u8> {
    const LOADABLE: u32 = 1;
    const READ_AND_EXECUTE: u32 = 5;
    let (class, header_size, segment_size): (u8, u16, u16) = if target.is_64_bit {
        (2, 64, 56)
    } else {
        (1, 52, 32)
    };
    let mut out = vec![0x7f, b'E', b'L', b'F', class, 1, 1];
    out.resize(16, 0);
    for half in [2, target.machine] {
        out.extend(u16::to_le_bytes(half));
    }
    out.extend(u32::to_le_bytes(1));
    out.extend(target.words(&[BASE + HEADERS, u64::from(header_size), 0]));
    out.extend(target.elf_flags.to_le_bytes());
    for half in [header_size, segment_size, 1, 0, 0, 0] {
        out.extend(u16::to_le_bytes(half));
    }

    // The two classes have the segment's flags in different places.
    let flags = READ_AND_EXECUTE.to_le_bytes().to_vec();
    let extent = target.words(&[0, BASE, BASE, size, size]);
    let fields = if target.is_64_bit {
        [flags, extent]
    } else {
        [extent, flags]
    };
    out.extend(LOADABLE.to_le_bytes());
    out.extend(fields.concat());
    out.extend(target.words(&[0x1_0000]));
    out.resize(HEADERS as usize, 0);
    out
}

fn x86_64(at: &Addresses) -> Vec<u8> {
    let mut code = Vec::new();
    for (signal, action) in [(SIGCHLD, at.ignore), (SIGTERM, at.end), (SIGINT, at.end)] {
        code.push(0xbf); // mov edi, signal
        code.extend(signal.to_le_bytes());
        code.push(0xbe); // mov esi, action
        code.extend((action as u32).to_le_bytes());
        code.extend([0x31, 0xd2]); // xor edx, edx
        code.extend([0x41, 0xba, 8, 0, 0, 0]); // mov r10d, 8
        code.extend([0xb8, 13, 0, 0, 0]); // mov eax, rt_sigaction
        code.extend([0x0f, 0x05]); // syscall
    }
    for arguments in [
        [SET_NO_NEW_PRIVS, 1, 0],
        [SET_SECCOMP, MODE_FILTER, at.filter as u32],
    ] {
        // mov edi, esi, edx
        for (operation, value) in [0xbf, 0xbe, 0xba].into_iter().zip(arguments) {
            code.push(operation);
            code.extend(value.to_le_bytes());
        }
        code.extend([0x45, 0x31, 0xd2, 0x45, 0x31, 0xc0]); // xor r10d, r10d; xor r8d, r8d
        code.extend([0xb8, 157, 0, 0, 0, 0x0f, 0x05]); // prctl
    }
    code.extend([0xb8, 34, 0, 0, 0, 0x0f, 0x05]); // pause
    code.extend([0xeb, 0xf7]); // and again
    code.extend([0x31, 0xff, 0xb8, 231, 0, 0, 0, 0x0f, 0x05]); // exit_group(0)
    code
}

fn aarch64(at: &Addresses) -> Vec<u8> {
    const SVC: u32 = 0xd400_0001;
    let set = |register: u32, value: u32| 0xd280_0000 | (value << 5) | register;
    // adr, as the instruction after `code`
    let address = |code: &[u32], register: u32, of: u64| {
        let distance = (of - (BASE + HEADERS + code.len() as u64 * 4)) as u32;
        0x1000_0000 | register | ((distance & 3) << 29) | ((distance >> 2) << 5)
    };
    let mut code: Vec<u32> = Vec::new();
    for (signal, action) in [(SIGCHLD, at.ignore), (SIGTERM, at.end), (SIGINT, at.end)] {
        code.push(set(0, signal));
        code.push(address(&code, 1, action));
        code.extend([set(2, 0), set(3, 8), set(8, 134), SVC]); // rt_sigaction
    }
    let prctl = [set(3, 0), set(4, 0), set(8, 167), SVC];
    code.extend([set(0, SET_NO_NEW_PRIVS), set(1, 1), set(2, 0)]);
    code.extend(prctl);
    code.extend([set(0, SET_SECCOMP), set(1, MODE_FILTER)]);
    code.push(address(&code, 2, at.filter));
    code.extend(prctl);
    for register in 0..5 {
        code.push(set(register, 0));
    }
    code.extend([set(8, 73), SVC]); // ppoll of nothing, without end
    code.push(0x1400_0000 | (-7i32 as u32 & 0x03ff_ffff)); // and again
    code.extend([set(0, 0), set(8, 94), SVC]); // exit_group(0)
    code.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn armv7(at: &Addresses) -> Vec<u8> {
    const SVC: u32 = 0xef00_0000;
    // movw and movt
    let set = |register: u32, value: u32| {
        let half = |operation: u32, half: u32| {
            operation | ((half >> 12) << 16) | (register << 12) | (half & 0xfff)
        };
        [
            half(0xe300_0000, value & 0xffff),
            half(0xe340_0000, value >> 16),
        ]
    };
    // The arguments go into r0 and up, and the number into r7.
    let call = |number: u32, arguments: &[u32]| {
        let registers = (0..).zip(arguments.iter().copied()).chain([(7, number)]);
        let loads = registers.flat_map(|(register, value)| set(register, value));
        Vec::from_iter(loads.chain([SVC]))
    };

    let mut code = Vec::new();
    for (signal, action) in [(SIGCHLD, at.ignore), (SIGTERM, at.end), (SIGINT, at.end)] {
        code.extend(call(174, &[signal, action as u32, 0, 8])); // rt_sigaction
    }
    code.extend(call(172, &[SET_NO_NEW_PRIVS, 1, 0, 0, 0])); // prctl
    code.extend(call(
        172,
        &[SET_SECCOMP, MODE_FILTER, at.filter as u32, 0, 0],
    ));
    code.extend(call(29, &[])); // pause
    code.push(0xea00_0000 | (-5i32 as u32 & 0x00ff_ffff)); // and again
    code.extend(call(248, &[0])); // exit_group(0)
    code.iter().flat_map(|word| word.to_le_bytes()).collect()
}

/// A tar file with the program as `/pause`.
fn layer(program: &[u8]) -> Bytes {
    let mut header = [0; 512];
    let mut put =
        |at: usize, text: &str| header[at..at + text.len()].copy_from_slice(text.as_bytes());
    put(0, "pause");
    put(100, "0000755");
    put(108, "0000000");
    put(116, "0000000");
    put(124, &format!("{:011o}", program.len()));
    put(136, "00000000000");
    put(148, "        ");
    put(156, "0");
    put(257, "ustar\u{0}00");
    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    let mut tar = header.to_vec();
    tar.extend_from_slice(program);
    tar.resize(tar.len().next_multiple_of(512) + 1024, 0);
    tar.into()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use std::process::Command;

    #[test]
    fn code_is_as_long_as_the_table_says() {
        for (name, target) in [("x86_64", X86_64), ("aarch64", AARCH64), ("arm", ARMV7)] {
            let at = Addresses {
                ignore: BASE + 0x200,
                end: BASE + 0x220,
                filter: BASE + 0x240,
                exit: BASE + 0x100,
            };
            assert_eq!((target.code)(&at).len() as u64, target.length, "{name}");
        }
    }

    /// The next test runs only this machine's program. Run a changed one under `qemu-arm -strace` or
    /// `qemu-aarch64 -strace` before you change its digest here.
    #[test]
    fn the_programs_are_those_that_were_tried() {
        for (architecture, expected) in [
            ("x86_64", "sha256:9be512a3e0919d8e"),
            ("aarch64", "sha256:2fd820e1403958bc"),
            ("arm", "sha256:a14064208ecbf971"),
        ] {
            let digest = oci::digest(&program(architecture).unwrap());
            assert!(digest.starts_with(expected), "{architecture}: {digest}");
        }
    }

    #[test]
    fn sleeps_confined_until_it_is_asked_to_end() {
        let path = std::env::temp_dir().join(format!("sampan-pause-{}", std::process::id()));
        std::fs::write(&path, program(std::env::consts::ARCH).unwrap()).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        let mut child = Killed(Command::new(&path).spawn().unwrap());
        std::fs::remove_file(&path).unwrap();
        let status_file = format!("/proc/{}/status", child.0.id());
        let status = || std::fs::read_to_string(&status_file).unwrap();
        let limit = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while mask(&status(), "NoNewPrivs") == 0 || !status().contains("S (sleeping)") {
            assert!(child.0.try_wait().unwrap().is_none(), "ended by itself");
            assert!(std::time::Instant::now() < limit, "it does not sleep");
            std::thread::yield_now();
        }
        let own = std::fs::read_to_string("/proc/self/status").unwrap();
        assert_eq!(
            mask(&status(), "Seccomp_filters"),
            mask(&own, "Seccomp_filters") + 1
        );
        assert_eq!(
            mask(&status(), "SigCgt"),
            1 << (SIGTERM - 1) | 1 << (SIGINT - 1)
        );
        assert_ne!(mask(&status(), "SigIgn") & 1 << (SIGCHLD - 1), 0);
        let pid = rustix::process::Pid::from_child(&child.0);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        assert_eq!(child.0.wait().unwrap().code(), Some(0));
    }

    /// Ends with the test, however that ends.
    struct Killed(std::process::Child);

    impl Drop for Killed {
        fn drop(&mut self) {
            // It may have ended already.
            drop(self.0.kill());
            drop(self.0.wait());
        }
    }

    fn mask(status: &str, name: &str) -> u64 {
        let line = status.lines().find(|line| line.starts_with(name)).unwrap();
        u64::from_str_radix(line.split_once('\t').unwrap().1, 16).unwrap()
    }
}
