"""Runs and lists Optuna trials through Optuna's API, with its default SQLite settings."""

import alembic.command
import optuna
from optuna.storages import RDBStorage

optuna.logging.set_verbosity(optuna.logging.WARNING)


def describe(trial):
    return f"trial {trial.user_attrs.get('label')} is {trial.state.name} with {sorted(trial.params.items())}, {trial.values}"


class Driver:
    def __init__(self, database):
        self.url = f"sqlite:///{database}"
        self.studies = {}

    def create_old_database(self):
        """Creates the schema from before the migration that rebuilds the table trial_values."""
        config = RDBStorage(self.url)._version_manager._create_alembic_config()
        # The last migration only adds an index, and its downgrade does not work on a new database.
        alembic.command.stamp(config, "v3.0.0.d")
        alembic.command.downgrade(config, "v3.0.0.c")
        return optuna.__version__

    def upgrade(self):
        """Does what `optuna storage upgrade` does."""
        RDBStorage(self.url, skip_compatibility_check=True, skip_table_creation=True).upgrade()

    def create_study(self, study):
        optuna.create_study(storage=self.url, study_name=study)

    def run_trial(self, study, label):
        if study not in self.studies:
            self.studies[study] = optuna.load_study(storage=self.url, study_name=study)

        def objective(trial):
            trial.set_user_attr("label", label)
            return (trial.suggest_float("x", -10, 10) - 2) ** 2 + trial.suggest_int("y", 0, 5)

        finished = []
        self.studies[study].optimize(objective, n_trials=1, callbacks=[lambda _, trial: finished.append(trial)])
        return describe(finished[0])

    def list_trials(self):
        """Combines all studies in memory, as the documentation recommends."""
        combined = optuna.create_study()
        for name in optuna.get_all_study_names(self.url):
            combined.add_trials(optuna.load_study(storage=self.url, study_name=name).trials)
        return [describe(trial) for trial in combined.trials]

    def list_stored_trials(self):
        """Bypasses the cache of Study.trials, which holds only one trial for each number."""
        storage = RDBStorage(self.url)
        return [describe(trial) for study in storage.get_all_studies() for trial in storage.get_all_trials(study._study_id)]
