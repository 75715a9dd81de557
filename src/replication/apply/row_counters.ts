/** Counts the rows received from other nodes ("in") and published by this node ("out"), by table. */
export class Traffic {
  private readonly tables = new Map<string, { in: number; out: number }>();

  count(way: "in" | "out", table: string, rows: number): void {
    const known = this.tables.get(table) ?? { in: 0, out: 0 };
    known[way] += rows;
    this.tables.set(table, known);
  }

  /** Adds the counts of a committed transaction. */
  add(other: Traffic): void {
    for (const [table, rows] of other.tables) {
      this.count("in", table, rows.in);
      this.count("out", table, rows.out);
    }
  }

  get all(): { readonly table: string; readonly in: number; readonly out: number }[] {
    return [...this.tables].map(([table, rows]) => ({ table, ...rows }));
  }
}
