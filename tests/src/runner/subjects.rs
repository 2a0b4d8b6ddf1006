//! Maps changed paths to the subjects whose tests cover them, by `tests/subjects.txt`.

use std::collections::BTreeSet;
use std::path::Path;

const MAP: &str = include_str!("../../subjects.txt");
/// Has one module for each subject.
const SUBJECTS_DIR: &str = "tests/tests/cluster";

/// One line of the map.
struct Rule<'a> {
    path: &'a str,
    subjects: Vec<&'a str>,
}

impl Rule<'_> {
    fn matches(&self, path: &str) -> bool {
        let module = path.strip_suffix(".rs").unwrap_or(path);
        Path::new(module).starts_with(self.path)
    }
}

fn rules(map: &str) -> Vec<Rule<'_>> {
    let rule = |line| {
        let mut words = str::split_whitespace(line);
        Some(Rule {
            path: words.next().filter(|it| !it.starts_with('#'))?,
            subjects: words.collect(),
        })
    };
    map.lines().filter_map(rule).collect()
}

/// Returns those of the subjects `all` that a change of `paths` selects. The paths are relative to the
/// repository.
pub(super) fn of_paths<'a>(paths: &[String], all: &BTreeSet<&'a str>) -> BTreeSet<&'a str> {
    select(MAP, paths, all)
}

fn select<'a>(map: &str, paths: &[String], all: &BTreeSet<&'a str>) -> BTreeSet<&'a str> {
    let modules = Vec::from_iter(all.iter().map(|it| format!("{SUBJECTS_DIR}/{it}")));
    let mut rules = rules(map);
    rules.extend(modules.iter().zip(all).map(|(path, subject)| Rule {
        path,
        subjects: vec![*subject],
    }));
    let selects = |path: &str, subject: &str| {
        let matching = rules.iter().filter(|it| it.matches(path));
        let longest = matching.max_by_key(|it| it.path.len());
        longest.is_none_or(|it| it.subjects.contains(&subject))
    };
    let is_selected = |subject: &&str| paths.iter().any(|path| selects(path, subject));
    all.iter().copied().filter(is_selected).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trees::repository;

    const ALL: [&str; 3] = ["admin", "heal", "quota"];

    fn selected(paths: &[&str]) -> Vec<&'static str> {
        let map = "# A comment.\n\nserver admin heal\nserver/quota quota\nREADME.md\n";
        let paths = Vec::from_iter(paths.iter().map(|it| it.to_string()));
        Vec::from_iter(select(map, &paths, &BTreeSet::from(ALL)))
    }

    #[test]
    fn the_longest_matching_path_applies() {
        assert_eq!(selected(&["server/lib.rs"]), ["admin", "heal"]);
        assert_eq!(selected(&["server/quota.rs"]), ["quota"]);
        assert_eq!(selected(&["server/quota/scan.rs"]), ["quota"]);
        assert_eq!(selected(&["server/quotas.rs"]), ["admin", "heal"]);
        assert_eq!(selected(&["server/lib.rs", "server/quota.rs"]), ALL);
    }

    #[test]
    fn only_a_listed_path_can_select_nothing() {
        assert_eq!(selected(&["README.md"]), [""; 0]);
        assert_eq!(selected(&["Cargo.lock"]), ALL);
    }

    #[test]
    fn a_test_selects_its_own_subject() {
        assert_eq!(selected(&["tests/tests/cluster/heal/check.rs"]), ["heal"]);
        assert_eq!(selected(&["tests/tests/cluster/quota.rs"]), ["quota"]);
        assert_eq!(selected(&["tests/tests/cluster/main.rs"]), ALL);
    }

    #[test]
    fn the_map_names_existing_paths_and_subjects() {
        let exists = |path: &str| {
            let names = [path.to_owned(), format!("{path}.rs")];
            names.iter().any(|it| repository().join(it).exists())
        };
        let mut seen = BTreeSet::new();
        for Rule { path, subjects } in rules(MAP) {
            assert!(exists(path), "tests/subjects.txt: {path} does not exist");
            assert!(
                !path.ends_with(".rs"),
                "tests/subjects.txt: omit .rs in {path}"
            );
            assert!(seen.insert(path), "tests/subjects.txt: {path} is repeated");
            for subject in subjects {
                let module = format!("{SUBJECTS_DIR}/{subject}");
                assert!(
                    exists(&module),
                    "tests/subjects.txt: {subject} is no subject"
                );
            }
        }
    }
}
