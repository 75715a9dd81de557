"""Enqueues huey jobs and reads their results, with SqliteHuey's default settings.

As a script, it runs huey's consumer: driver.py DATABASE
"""

import sys

import huey


class Driver:
    def __init__(self, database):
        self.queue = huey.SqliteHuey(filename=database)

        def job(label):
            # A file outside the database records every execution, whatever replication does to the results.
            with open(f"{database}.executions", "a") as executions:
                executions.write(f"{label}\n")
            return label

        job.__module__ = "jobs"
        self.job = self.queue.task()(job)

    def version(self):
        return huey.__version__

    def enqueue(self, label, delay):
        return (self.job.schedule((label,), delay=delay) if delay else self.job(label)).id

    def count_waiting(self):
        return self.queue.pending_count() + self.queue.scheduled_count()

    def read_results(self, ids):
        return [self.queue.result(job_id, preserve=True) for job_id in ids]


if __name__ == "__main__":
    Driver(sys.argv[1]).queue.create_consumer(workers=2, periodic=False, max_delay=0.2).run()
