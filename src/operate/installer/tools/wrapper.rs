//! The text of the scripts that stand in front of kubectl and crictl.

use std::path::Path;

use sampan_util::text::shell_word;

use crate::k3s::aliases::MARK;

/// Prefers a program of the same name that the owner has installed since, and that the wrapper would otherwise shadow.
///
/// That program may be a script which leads back here, so the variable allows only one such step.
const PREFER_OWNERS_PROGRAM: &str = r#"if [ -z "${CALLED_BY_SAMPAN_WRAPPER:-}" ]; then
    rest=:$PATH:
    case $rest in *":${program%/*}:"*) rest=${rest#*":${program%/*}:"} ;; *) rest='' ;; esac
    while [ -n "$rest" ]; do
        other=${rest%%:*}/$name rest=${rest#*:}
        case $other in /*/*) ;; *) continue ;; esac
        if [ -f "$other" ] && [ -x "$other" ] && [ ! "$other" -ef "${program%/*}/$name" ]; then
            export CALLED_BY_SAMPAN_WRAPPER=1
            program=$other
            break
        fi
    done
fi
"#;

pub(super) fn kubectl(program: &Path, kubeconfig: &Path) -> String {
    let kubeconfig = kubeconfig.to_string_lossy();
    let copy_command = format!(
        "mkdir -p ~/.kube && (umask 077; sudo cat {} >~/.kube/config)",
        shell_word(&kubeconfig)
    );
    let variables = [
        ("kubeconfig", &*kubeconfig),
        ("copy_command", &copy_command),
    ];
    let body = include_str!("../../../../packaging/kubectl.sh");
    script("kubectl", program, &variables, body)
}

pub(super) fn crictl(program: &Path, config: &Path) -> String {
    let body = include_str!("../../../../packaging/crictl.sh");
    let config = config.to_string_lossy();
    script("crictl", program, &[("config", &config)], body)
}

pub(super) fn crictl_config(runtime_socket: &Path) -> String {
    // A JSON string is valid YAML.
    let endpoint = serde_json::Value::from(format!("unix://{}", runtime_socket.display()));
    format!(
        "{MARK}\n# Each start of Sampan rewrites it. /etc/crictl.yaml takes its place.\nruntime-endpoint: {endpoint}\n"
    )
}

fn script(name: &str, program: &Path, variables: &[(&str, &str)], body: &str) -> String {
    let program = program.to_string_lossy();
    let mut text = format!("#!/bin/sh\n{MARK}\n");
    for (variable, value) in [("name", name), ("program", &program)]
        .iter()
        .chain(variables)
    {
        text += &format!("{variable}={}\n", crate::templates::shell_quote(value));
    }
    let body = body.trim_start_matches("#!/bin/sh\n");
    format!("{text}\n{PREFER_OWNERS_PROGRAM}\n{body}")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::PathBuf;
    use std::process::Command;

    use super::*;
    use crate::files;

    /// A directory with the wrappers in `bin`, in front of programs that print what they were given.
    struct Machine(PathBuf);

    impl Machine {
        fn new(test: &str) -> Self {
            let name = format!("sampan it's-{test}-{}", std::process::id());
            let machine = Self(std::env::temp_dir().join(name));
            let path = |name: &str| machine.0.join(name);
            machine.write(
                "bin/kubectl",
                &kubectl(&path("bin/sampan-kubectl"), &path("admin")),
            );
            machine.write(
                "bin/crictl",
                &crictl(&path("bin/sampan-crictl"), &path("cri")),
            );
            machine.write(
                "bin/sampan-kubectl",
                "echo \"ours [${KUBECONFIG##*/}$KUBERNETES_MASTER] $*\"; [ \"$1\" != fail ] || exit 7",
            );
            machine.write("bin/sampan-crictl", "echo \"[${CRI_CONFIG_FILE##*/}] $*\"");
            machine
        }

        /// A child process writes the file: one that this process had open could be busy in another test's fork.
        fn write(&self, name: &str, text: &str) {
            let path = self.0.join(name);
            files::create_parent(&path).unwrap();
            let write = "printf %s \"$2\" >\"$1\" && chmod +x \"$1\"";
            let mut shell = Command::new("sh");
            shell.args(["-c", write, "write"]).arg(path).arg(text);
            assert!(shell.status().unwrap().success());
        }

        /// The output of a shell line, then its errors and its status.
        fn run(&self, line: &str) -> String {
            let root = self.0.display();
            let output = Command::new("/bin/sh")
                .args(["-c", &format!("{line} 2>&1 || echo status $?")])
                .env_clear()
                .env("HOME", &self.0)
                .env("PATH", format!("{root}/bin:{root}/later"))
                .output();
            String::from_utf8(output.unwrap().stdout)
                .unwrap()
                .trim()
                .to_owned()
        }
    }

    impl Drop for Machine {
        fn drop(&mut self) {
            drop(std::fs::remove_dir_all(&self.0));
        }
    }

    #[test]
    fn kubectl_gets_our_kubeconfig_only_if_the_caller_has_none() {
        let machine = Machine::new("config");
        machine.write("admin", "ours");
        for (line, expected) in [
            ("kubectl get pods", "ours [admin] get pods"),
            ("KUBECONFIG= kubectl top", "ours [admin] top"),
            ("kubectl exec p -- ls -s", "ours [admin] exec p -- ls -s"),
            ("KUBECONFIG=/mine kubectl top", "ours [mine] top"),
            ("kubectl --kubeconfig f top", "ours [] --kubeconfig f top"),
            ("kubectl top --server=u", "ours [] top --server=u"),
        ] {
            assert_eq!(machine.run(line), expected);
        }

        // As `kubectl config view --raw >~/.kube/config` finds it.
        machine.write(".kube/config", "");
        assert_eq!(machine.run("kubectl top"), "ours [admin] top");
        machine.write(".kube/config", "another cluster");
        assert_eq!(machine.run("kubectl top"), "ours [] top");
    }

    #[test]
    fn without_a_kubeconfig_a_failure_gets_the_line_that_copies_ours() {
        let machine = Machine::new("copy");
        machine.write("later/id", "echo 1000");
        assert_eq!(
            machine.run("kubectl completion"),
            "ours [http://127.0.0.1:0] completion"
        );

        let output = machine.run("kubectl fail");
        assert!(output.ends_with("status 7"), "{output}");
        let line = output
            .lines()
            .find(|line| line.contains("sudo cat"))
            .unwrap();
        machine.write("admin", "secret");
        machine.write("later/sudo", "exec \"$@\"");
        let pasted = format!(
            "PATH=$PATH:/usr/bin:/bin; {line}; cat ~/.kube/config; stat -c ' %a' ~/.kube/config"
        );
        assert_eq!(machine.run(&pasted), "secret 600");
    }

    #[test]
    fn a_kubectl_that_the_owner_adds_later_is_not_shadowed() {
        let machine = Machine::new("shadow");
        machine.write("admin", "ours");
        machine.write("later/kubectl", "echo \"theirs [${KUBECONFIG##*/}] $*\"");
        assert_eq!(machine.run("kubectl top"), "theirs [admin] top");

        machine.write("later/kubectl", "exec \"$HOME/bin/kubectl\" \"$@\"");
        assert_eq!(machine.run("kubectl top"), "ours [admin] top");
    }

    #[test]
    fn crictl_gets_our_configuration_only_if_there_is_no_other() {
        let machine = Machine::new("crictl");
        assert_eq!(machine.run("crictl ps"), "[] ps");
        machine.write("cri", &crictl_config(Path::new("/run/c.sock")));
        assert_eq!(machine.run("crictl ps"), "[cri] ps");
        assert_eq!(machine.run("CRI_CONFIG_FILE=/mine crictl ps"), "[mine] ps");
        machine.write("bin/crictl.yaml", "runtime-endpoint: unix:///run/crio.sock");
        assert_eq!(machine.run("crictl ps"), "[] ps");
    }
}
