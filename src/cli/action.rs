//! The subcommands of a command as an enum, so that the compiler checks that each one is handled.

/// Declares an enum with one variant for each subcommand, and the subcommand's name after `=`.
macro_rules! actions {
    ($visibility:vis enum $enum:ident { $($variant:ident = $name:expr,)+ }) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        $visibility enum $enum {
            $($variant,)+
        }

        impl $enum {
            /// The name on the command line.
            $visibility fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }

            /// The subcommand that was given, and its arguments.
            $visibility fn of(matches: &clap::ArgMatches) -> anyhow::Result<(Self, &clap::ArgMatches)> {
                let Some((name, arguments)) = matches.subcommand() else {
                    anyhow::bail!("no subcommand was given");
                };
                match [$(Self::$variant,)+].into_iter().find(|action| action.name() == name) {
                    Some(action) => Ok((action, arguments)),
                    None => anyhow::bail!("unknown subcommand {name}"),
                }
            }
        }
    };
}

pub(crate) use actions;

#[cfg(test)]
mod tests {
    use clap::Command;

    actions! {
        enum Action {
            List = "list",
            Remove = "remove",
        }
    }

    #[test]
    fn a_subcommand_without_a_variant_is_an_error() {
        let parse = |line: &str| {
            let names = [Action::List.name(), Action::Remove.name(), "other"];
            let command = Command::new("test").subcommands(names.map(Command::new));
            let matches = command.get_matches_from(line.split(' '));
            Action::of(&matches).map(|(action, _)| action).ok()
        };
        assert_eq!(parse("test list"), Some(Action::List));
        assert_eq!(parse("test remove"), Some(Action::Remove));
        assert_eq!(parse("test other"), None);
        assert_eq!(parse("test"), None);
    }
}
