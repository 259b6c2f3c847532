//! Guesses whether a service without `restart: always` is a task that ends, or a server that has to stay.
//!
//! Docker need not know. Here a task must be a Job, or it would repeat its work, and a server is better off as none.

use super::context::NamedService;
use super::groups::network_owner;

/// The words that mark a service or an image as one that sets something up.
#[rustfmt::skip]
const SET_UP_WORDS: &[&str] = &[
    "bootstrap", "init", "initdb", "migrate", "migration", "migrations", "migrator", "provision", "seed", "seeder", "setup",
];

/// What a service seems to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Server,
    Task,
    /// Probably a task, but others may need it running. It is done when it exits by itself, and not when it is stopped.
    SetUp,
}

pub(super) fn guess_role(service: NamedService, has_dependents: bool) -> Role {
    if is_declared_server(service) {
        return Role::Server;
    }
    let has_command = service.command.is_some() || service.entrypoint.is_some();
    // A command of nothing but options configures the image's own program.
    let mut words = service.entrypoint.iter().chain(&service.command).flatten();
    let has_own_program = has_command && !words.next().is_some_and(|word| word.starts_with('-'));
    if has_own_program && !has_dependents {
        return Role::Task;
    }

    let may_be_set_up = if has_own_program {
        !runs_images_server(service)
    } else {
        is_named_as_set_up(service) && !has_image_ports(service)
    };
    let deployed = service.context.cluster().map(|cluster| &cluster.servers);
    let workload = network_owner(service).label();
    let is_deployed_server = deployed.is_some_and(|servers| servers.contains(&workload));
    if may_be_set_up && !is_deployed_server && !is_addressed(service) {
        Role::SetUp
    } else {
        Role::Server
    }
}

/// Whether the image has `EXPOSE`.
pub(super) fn has_image_ports(service: NamedService) -> bool {
    let image = service.image_facts();
    image.is_some_and(|image| !image.tcp_ports.is_empty())
}

/// Whether it has a port, a health check or a route.
fn is_declared_server(service: NamedService) -> bool {
    let mut hosts = service.context.options.hosts.iter();
    let mut labels = service.labels.keys();
    let check = service.healthcheck.as_ref();
    !service.ports.is_empty()
        || !service.expose.is_empty()
        || check.is_some_and(|check| !check.disable)
        || labels.any(|label| label.contains(".routers."))
        || hosts.any(|host| host.service == service.name)
}

/// Whether its command is that of an image with ports, perhaps with options, as in `redis-server --appendonly yes`.
fn runs_images_server(service: NamedService) -> bool {
    let image = service.image_facts();
    let own = image.and_then(|image| image.command.as_ref());
    let rest = own
        .zip(service.command.as_ref())
        .filter(|(own, _)| !own.cmd.is_empty() && service.entrypoint.is_none())
        .and_then(|(own, command)| command.strip_prefix(own.cmd.as_slice()));
    has_image_ports(service)
        && rest.is_some_and(|rest| rest.first().is_none_or(|word| word.starts_with('-')))
}

fn is_named_as_set_up(service: NamedService) -> bool {
    let image = service.image.as_deref().unwrap_or_default();
    let image = image.rsplit('/').next().unwrap_or_default();
    let mut words = [service.name, image]
        .into_iter()
        .flat_map(|name| name.split(|letter: char| !letter.is_ascii_alphanumeric()));
    words.any(|word| SET_UP_WORDS.contains(&word.to_ascii_lowercase().as_str()))
}

/// Whether another service uses its network, or has it as a host in a variable.
fn is_addressed(service: NamedService) -> bool {
    let name = service.name;
    let is_host_in = |variable: &str, value: &str| {
        let mut parts = value.split(['/', '@', ',', ' ', '=']);
        let is_host_variable = variable.contains("HOST") || value.contains("://");
        parts.any(|part| match part.strip_prefix(name) {
            Some("") => is_host_variable,
            Some(port) => port.starts_with(':'),
            None => false,
        })
    };
    let mut others = service.context.services();
    others.any(|other| {
        let mut variables = other.environment.iter();
        other.name != name
            && (network_owner(other).name == name
                || variables.any(|(variable, value)| {
                    is_host_in(variable, value.as_deref().unwrap_or_default())
                }))
    })
}
