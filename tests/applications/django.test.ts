/** Tests replication of a Django project that runs its migrations separately on each node. */
import assert from "node:assert/strict";
import { cp } from "node:fs/promises";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { createEmptyCluster, haveDjango, type Installed, runInstalled } from "../harness/applications.ts";
import { type Cluster, type TestNode, waitUntil } from "../harness/cluster.ts";

const PROJECT = fileURLToPath(new URL("./django/", import.meta.url));
/** Django's migration history table. Marmot does not replicate it and reports that in its log. */
const MIGRATION_TABLE = "django_migrations";
const MAX_MIGRATE_ATTEMPTS = 5;
/** The number of sign-ups on each node. */
const SIGN_UPS_PER_NODE = 100;
/** The number of sign-ups that may fail with "database is locked". Few do normally, but about 10% on a busy machine. */
const MAX_FAILED_SIGN_UPS = 2 * SIGN_UPS_PER_NODE / 5;
const SHOP_TABLES = ["shop_author", "shop_book", "shop_book_tags", "shop_review", "shop_tag"];

/** The Django project on one node, at the code version that was deployed there. */
class Site {
  #version = 0;

  constructor(
    readonly node: TestNode,
    private readonly django: Installed,
    private readonly folder: string,
    private readonly settings = "settings",
  ) {}

  /** Deploys a version of the code: its models and the migrations up to that version. */
  async deploy(version: number): Promise<void> {
    const isInVersion = (path: string) => Number(/000(\d)_\w+\.py$/.exec(path)?.[1] ?? 0) <= version;
    await cp(PROJECT, this.folder, { recursive: true, filter: isInVersion });
    this.#version = version;
  }

  /** Runs manage.py and returns its output. */
  manage(...args: string[]): Promise<string> {
    const firstId = (1 + "abcdefgh".indexOf(this.node.name)) * 1_000_000;
    const env = {
      DJANGO_SETTINGS_MODULE: this.settings,
      SHOP_DATABASE: this.node.path,
      SHOP_VERSION: String(this.#version),
      SHOP_FIRST_ID: String(firstId),
    };
    return runInstalled(this.django, ["manage.py", ...args], { cwd: this.folder, env });
  }

  /** Runs Python code with all models in scope and returns its output. */
  async orm(code: string): Promise<string> {
    const imports = "from django.contrib.auth.models import Permission, User\nfrom shop.ids import own_id\n";
    return (await this.manage("shell", "--verbosity", "0", "--command", imports + code.replace(/^ {4}/gm, ""))).trim();
  }
}

function createSites(cluster: Cluster, django: Installed, settings?: string): Site[] {
  return cluster.nodes.map((node) => new Site(node, django, cluster.folder.file(`site-${node.name}`), settings));
}

const onEachSite = <T>(all: readonly Site[], action: (site: Site) => Promise<T>) => Promise.all(all.map(action));
const converged = (cluster: Cluster) => cluster.converged({ except: [MIGRATION_TABLE] });

async function migrateOneSite(site: Site, cluster: Cluster, version: number, migration: string): Promise<void> {
  await site.deploy(version);
  const applied = await site.node.app.value(
    `SELECT count(*) FROM ${MIGRATION_TABLE} WHERE app = 'shop' AND name = ?`,
    migration,
  );
  assert.equal(applied, 0, "the other node's migration history must not be replicated");
  assert.match(await site.manage("migrate", "--no-color"), new RegExp(`Applying shop.${migration}... OK`));
  await cluster.captured(version >= 2 ? [...SHOP_TABLES, "shop_order"] : SHOP_TABLES, [site.node]);
}

test("replicates a Django project through migrations that add, alter, rename and remove columns", async (context) => {
  const django = await haveDjango(context);
  if (django === undefined) return;
  await using cluster = await createEmptyCluster(2);
  const [a, b] = createSites(cluster, django) as [Site, Site];
  await onEachSite([a, b], async (site) => {
    await site.deploy(1);
    await site.node.app.script("PRAGMA journal_mode = WAL");
    await site.manage("migrate");
  });
  for (const { node } of [a, b]) await node.start();
  await a.node.marmot!.waitFor("django_migrations");

  await writeOnBothNodes(cluster, a, b);
  await addColumns(cluster, a, b);
  await alterColumns(cluster, a, b);
  await removeColumn(cluster, a, b);
  for (const { node } of [a, b]) await node.assertRunning();
});

async function writeOnBothNodes(cluster: Cluster, a: Site, b: Site): Promise<void> {
  await Promise.all([
    a.orm(`
    ada = Author.objects.create(email="ada@x", name="Ada", born="1815-12-10")
    notes = ada.books.create(title="Notes", isbn="1", price="19.99", details={"pages": [1, 2.5, None]}, cover=b"\\0\\xff", published="1843-09-01T00:00:00Z", bestseller=True)
    ada.books.create(title="Letters")
    tag = Tag.objects.create(name="engines")
    Book.tags.through.objects.create(id=own_id(Book.tags.through), book=notes, tag=tag)
    user = User.objects.create_user("ada", "ada@x", "secret")
    through = User.user_permissions.through
    through.objects.create(id=own_id(through), user=user, permission=Permission.objects.get(codename="add_book"))
    notes.reviews.create(user=user, text="mine")`),
    b.orm(`
    grace = Author.objects.create(email="grace@x")
    Book.objects.bulk_create(Book(id=own_id(Book) + i, author=grace, title=f"Volume {i}", price=i) for i in range(200))
    Author.objects.create(email="gone@x").books.create(title="Gone")
    Session.objects.create(session_key="k", session_data="d", expire_date="2100-01-01T00:00:00Z")`),
  ]);
  await converged(cluster);

  await Promise.all([
    a.orm(`
    from django.db import models, transaction
    with transaction.atomic():
        Book.objects.filter(author__email="grace@x", price__gte=100).delete()
        Book.objects.filter(author__email="grace@x").update(price=models.F("price") * 2)
    Author.objects.get(email="gone@x").delete()`),
    b.orm(`
    notes = Book.objects.get(isbn="1")
    assert notes.details == {"pages": [1, 2.5, None]} and bytes(notes.cover) == b"\\0\\xff" and str(notes.price) == "19.99", notes
    notes.title = "Notes, with proofs"
    notes.save()
    notes.reviews.create(text="theirs")
    assert User.objects.get(username="ada").has_perm("shop.add_book")
    User.objects.get(username="ada").delete()`),
  ]);
  await converged(cluster);
  assert.equal(await a.orm("print(Book.objects.count(), Review.objects.filter(user=None).count())"), "102 2");
}

/** Adds columns on one node at a time. Between the two migrations, each node writes with its own schema version. */
async function addColumns(cluster: Cluster, a: Site, b: Site): Promise<void> {
  await migrateOneSite(a, cluster, 2, "0002_add");
  await Promise.all([
    a.orm(`
    Author.objects.filter(email="ada@x").update(biography="Countess")
    book = Book.objects.create(author=Author.objects.get(email="grace@x"), title="Compilers", stock=5, language="de")
    Order.objects.create(book=book, amount=3)`),
    b.orm(`
    Book.objects.create(author=Author.objects.get(email="ada@x"), title="Written in version 1")
    Book.objects.filter(isbn="1").update(price="5.55")
    Tag.objects.create(name="meanwhile")`),
  ]);
  const isReplicated = async () =>
    await a.node.app.value("SELECT count(*) FROM shop_tag WHERE name = 'meanwhile'") === 1;
  await waitUntil("a table that the migration did not change is still replicated", isReplicated, {
    nodes: cluster.nodes,
  });
  await migrateOneSite(b, cluster, 2, "0002_add");
  await converged(cluster);
  await Promise.all([
    a.orm(`Book.objects.filter(title="Written in version 1").update(stock=7)`),
    b.orm(`
    compilers = Book.objects.get(title="Compilers")
    assert (compilers.stock, compilers.language) == (5, "de"), compilers
    compilers.order_set.update(amount=4)
    Author.objects.create(email="new@x", biography="of version 2").books.create(title="Two")`),
  ]);
  await converged(cluster);
}

async function alterColumns(cluster: Cluster, a: Site, b: Site): Promise<void> {
  await migrateOneSite(a, cluster, 3, "0003_alter");
  await Promise.all([
    a.orm(`
    Author.objects.filter(email="ada@x").update(handle="ada")
    Book.objects.filter(isbn="1").update(title="long " * 100)
    Review.objects.update(body="as of version 3")`),
    b.orm(`
    Author.objects.create(email="late@x", name="Late")
    Book.objects.get(isbn="1").reviews.create(text="as of version 2")
    Book.objects.filter(title="Two").update(stock=2)`),
  ]);
  await migrateOneSite(b, cluster, 3, "0003_alter");
  await converged(cluster);
  await Promise.all([
    a.orm(`Author.objects.get(email="late@x").books.create(title="Three of a", bestseller=True)`),
    b.orm(`
    Author.objects.filter(email="late@x").update(handle="late")
    Book.objects.create(author=Author.objects.get(handle="ada"), title="Three of b " * 50)`),
  ]);
  await converged(cluster);
}

async function removeColumn(cluster: Cluster, a: Site, b: Site): Promise<void> {
  await migrateOneSite(a, cluster, 4, "0004_remove");
  await Promise.all([
    a.orm(`Book.objects.filter(isbn="1").update(stock=4)`),
    b.orm(`Book.objects.filter(title="Letters").delete()`),
  ]);
  await migrateOneSite(b, cluster, 4, "0004_remove");
  await converged(cluster);
  assert.deepEqual(await readSchema(a), await readSchema(b));
}

test("replicates after Django's first migration runs on both nodes at once, in databases that Marmot created", async (context) => {
  const django = await haveDjango(context);
  if (django === undefined) return;
  await using cluster = await createEmptyCluster(2, ["--create"]);
  const both = createSites(cluster, django) as [Site, Site];
  for (const { node } of both) await node.start();
  await onEachSite(both, async (site) => {
    await site.deploy(4);
    await migrateWithRetry(site);
  });
  await cluster.captured([...SHOP_TABLES, "shop_order", "auth_user", "auth_permission", "django_content_type"]);
  await converged(cluster);
  await onEachSite(both, (site) =>
    site.orm(`
    for i in range(50):
        author = Author.objects.create(email=f"{i}@${site.node.name}", name="N")
        book = author.books.create(title="first", bestseller=True, details={"i": i})
        author.books.create(title="second")
        book.reviews.create(body="good")
        if i % 5 == 0:
            author.delete()`));
  await converged(cluster);
  const insertDuplicateEmail = (site: Site) =>
    site.orm(`Author.objects.create(email="same@x", name="of ${site.node.name}")`);
  await cluster.whileFrozen(() => onEachSite(both, insertDuplicateEmail).then(() => {}));
  await converged(cluster);
  assert.equal(await both[0].orm("print(Author.objects.count(), Book.objects.count())"), "81 160");
  for (const { node } of both) await node.assertRunning();
});

test("with Django's default settings, few concurrent sign-ups on two nodes fail and none is lost", async (context) => {
  const django = await haveDjango(context);
  if (django === undefined) return;
  await using cluster = await createEmptyCluster(2);
  const both = createSites(cluster, django, "defaults");
  await onEachSite(both, async (site) => {
    await site.deploy(4);
    await site.node.app.script("PRAGMA journal_mode = WAL");
    await site.manage("migrate");
  });
  for (const { node } of both) await node.start();
  const failureCounts = await onEachSite(both, (site) =>
    site.orm(`
    import time
    from django.db import OperationalError, transaction
    refused = 0
    for i in range(${SIGN_UPS_PER_NODE}):
        name = f"{i}@${site.node.name}"
        try:
            with transaction.atomic():
                assert not User.objects.filter(username=name).exists()
                time.sleep(0.01)
                user = User.objects.create(username=name)
                Author.objects.create(email=f"{user.pk}@x", name=name)
        except OperationalError as error:
            assert "locked" in str(error), error
            refused += 1
        time.sleep(0.02)
    print(refused)`));
  const count = failureCounts.map(Number).reduce((sum, one) => sum + one);
  assert.ok(count <= MAX_FAILED_SIGN_UPS, `${count} of ${2 * SIGN_UPS_PER_NODE} sign-ups failed`);
  await converged(cluster);
  const succeeded = 2 * SIGN_UPS_PER_NODE - count;
  for (const site of both) {
    assert.equal(await site.orm("print(User.objects.count(), Author.objects.count())"), `${succeeded} ${succeeded}`);
  }
});

/**
 * Runs the migrations and retries if they race with another node's. Django checks which content types and permissions
 * are missing and then inserts them. It fails if another node's rows arrive between these steps, as it would if two
 * instances migrated one shared database.
 */
async function migrateWithRetry(site: Site): Promise<void> {
  for (let attempt = 1;; attempt++) {
    try {
      await site.manage("migrate");
      return;
    } catch (error) {
      const raced = /UNIQUE constraint failed: (django_content_type|auth_permission)/.test(String(error));
      if (!raced || attempt >= MAX_MIGRATE_ATTEMPTS) throw error;
    }
  }
}

/** Returns the application's schema without Marmot's internal objects. */
async function readSchema({ node }: Site): Promise<unknown> {
  return await node.app.run(
    "SELECT type, name, sql FROM sqlite_schema WHERE name NOT LIKE '\\_\\_marmot\\_\\_%' ESCAPE '\\' ORDER BY name",
  );
}
