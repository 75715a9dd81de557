/** Counts the rows received from other nodes ("in") and published by this node ("out"), by table. */
export class RowCounters {
  private readonly tables = new Map<string, { in: number; out: number }>();

  count(direction: "in" | "out", table: string, rows: number): void {
    const counts = this.tables.get(table) ?? { in: 0, out: 0 };
    counts[direction] += rows;
    this.tables.set(table, counts);
  }

  /** Adds the counts of a committed transaction. */
  add(other: RowCounters): void {
    for (const [table, rows] of other.tables) {
      this.count("in", table, rows.in);
      this.count("out", table, rows.out);
    }
  }

  get all(): { readonly table: string; readonly in: number; readonly out: number }[] {
    return [...this.tables].map(([table, rows]) => ({ table, ...rows }));
  }
}
