//! k3s's `--etcd-s3` options against Garage, with the newest restic.

use std::process::Stdio;

use super::{
    describe_odd_files, destroy, exec, make_odd_files, path_of, sampan, start_files_pod, succeed,
    wait_for_text,
};
use crate::support::cluster::{IMAGE, wait_ready};
use crate::support::machine::Ended;
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::{Scratch, attempt, eventually, image, netns, run, tools};

const ACCESS_KEY: &str = "GK0123456789abcdef01234567";
const SECRET_KEY: &str = "5ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e70123";
const TOKEN: &str = "the-token-of-this-test";

fn start_garage(machine: &netns::Namespace, directory: &std::path::Path) -> Ended {
    let (program, config) = (tools().join("s3/bin/garage"), directory.join("garage.toml"));
    assert!(
        program.exists(),
        "Garage is missing: install micromamba, and run tests/run --long"
    );
    let text = format!(
        "metadata_dir = '{0}/meta'\ndata_dir = '{0}/data'\nreplication_factor = 1\nrpc_bind_addr = '127.0.0.1:3901'\n\
         rpc_public_addr = '127.0.0.1:3901'\nrpc_secret = '{1}'\n[s3_api]\ns3_region = 'garage'\napi_bind_addr = '{2}:3900'\n",
        directory.display(),
        "0".repeat(64),
        machine.address
    );
    std::fs::write(&config, text).unwrap();
    let garage = |arguments: &str| {
        let mut command = machine.command(program.to_str().unwrap());
        command.arg("-c").arg(&config).args(arguments.split(' '));
        command
    };
    let server = Ended(garage("server").stderr(Stdio::null()).spawn().unwrap());
    eventually("Garage runs", || attempt(&mut garage("status")));
    let id = run(&mut garage("node id -q"));
    for arguments in [
        &format!("layout assign -z home -c 1G {}", &id[..16]),
        "layout apply --version 1",
        "bucket create backups",
        &format!("key import --yes {ACCESS_KEY} {SECRET_KEY}"),
        &format!("bucket allow --read --write backups --key {ACCESS_KEY}"),
    ] {
        run(&mut garage(arguments));
    }
    server
}

#[test]
#[ignore = "runs with --long"]
fn the_options_of_k3s_and_the_token_bring_everything_back() {
    let (scratch, [machine, nas]) = (Scratch::new("s3"), netns::pair());
    let _garage = start_garage(&nas, scratch.path());
    let (directory, endpoint) = (scratch.path().join("a"), format!("{}:3900", nas.address));
    let config = scratch.path().join("config.yaml");
    let text = format!(
        "token: {TOKEN}\netcd-s3: true\netcd-s3-endpoint: {endpoint}\netcd-s3-insecure: true\netcd-s3-bucket: backups\netcd-s3-folder: home\n\
         etcd-s3-region: garage\netcd-s3-access-key: {ACCESS_KEY}\netcd-s3-secret-key: {SECRET_KEY}\netcd-snapshot-schedule-cron: '* * * * *'\n"
    );
    std::fs::write(&config, text).unwrap();
    let path = [(
        "PATH".to_owned(),
        format!(
            "{}:{}",
            tools().join("s3/bin").display(),
            std::env::var("PATH").unwrap()
        ),
    )];
    let start = || {
        image::write(&directory.join("d/agent/images/web.tar"), &[IMAGE]);
        let options = [
            format!("--config={}", config.display()),
            "--node-name=a".to_owned(),
            ANY_DISK.to_owned(),
            format!("--node-ip={}", machine.address),
            format!(
                "--write-kubeconfig={}",
                directory.join("kubeconfig").display()
            ),
        ];
        let server = Sampan::start_with("server", &directory, Some(&machine), &options, &path);
        wait_ready(&server, "a");
        server
    };
    let mut server = start();
    start_files_pod(&server, "ls /files >/tmp/seen; sleep 100000");
    let volume = path_of(&server, "files");
    make_odd_files(&volume);
    let files = describe_odd_files(&volume);
    wait_for_text("a scheduled backup", "ago   ok", || {
        sampan(&server, "volume list")
    });
    succeed(&server, "volume backup");

    let bundle = scratch.path().join("bundle.tar.gz");
    run(&mut sampan(
        &server,
        &format!("inspect --output {}", bundle.display()),
    ));
    let shown = run(std::process::Command::new("tar").arg("-xzOf").arg(bundle))
        + &std::fs::read_to_string(&server.log).unwrap();
    assert!(
        [SECRET_KEY, TOKEN]
            .iter()
            .all(|secret| !shown.contains(secret))
    );

    let token = server.data_dir.join("server/token");
    let password = scratch.path().join("password");
    std::fs::copy(token, &password).unwrap();
    destroy(&mut server);
    std::fs::remove_file(&config).unwrap();
    let mut restore = sampan(
        &server,
        &format!(
            "restore --from s3:http://{endpoint}/backups/home/sampan --password-file {}",
            password.display()
        ),
    );
    run(restore.envs(path.clone()).envs([
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
        ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
        ("AWS_DEFAULT_REGION", "garage"),
    ]));
    let server = start();
    assert_eq!(
        eventually("the Pod runs", || exec(
            &server,
            "files",
            "test -s /tmp/seen; cat /tmp/seen"
        )),
        "odd\n"
    );
    assert_eq!(describe_odd_files(&volume), files);
}
