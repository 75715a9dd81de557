/** Divides the tests among several machines. */

export interface Shard {
  /** Counts from 1. */
  readonly index: number;
  readonly count: number;
}

/** Parses text such as "2/4". Returns undefined if it is invalid. */
export function parseShard(text: string): Shard | undefined {
  const [index = 0, count = 0] = /^(\d{1,2})\/(\d{1,2})$/.exec(text)?.slice(1).map(Number) ?? [];
  return index >= 1 && index <= count ? { index, count } : undefined;
}

/** Returns the jobs of one shard. Each job, from the heaviest down, goes to the shard that has the least so far. */
export function selectShard<Job>(jobs: readonly Job[], { index, count }: Shard, weigh: (job: Job) => number): Job[] {
  const loads = new Array<number>(count).fill(0);
  const selected: Job[] = [];
  for (const job of jobs.toSorted((a, b) => weigh(b) - weigh(a))) {
    const lightest = loads.indexOf(Math.min(...loads));
    loads[lightest]! += weigh(job);
    if (lightest === index - 1) selected.push(job);
  }
  return selected;
}
