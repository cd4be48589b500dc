import type { UseQueryResult } from "@tanstack/react-query";
import {
  ArrowDown,
  ArrowUp,
  ChevronLeft,
  ChevronRight,
  ChevronsUpDown,
  SearchX,
} from "lucide-react";
import type { MouseEvent, ReactNode } from "react";
import { count } from "../format";
import { type ListParams, useParam, useSetParams } from "../url";
import { Button } from "./Button";
import { Card } from "./Card";
import { SearchBox } from "./Filters";
import { Empty, Loaded } from "./States";

export interface Column<T> {
  header: string;
  cell: (row: T) => ReactNode;
  /** A number: it is aligned to the right. */
  numeric?: boolean;
  hidden?: boolean;
  /** The API's name of the order by this column. */
  sort?: string;
}

interface TableProps<T> {
  /** What the table holds, for screen readers. */
  label: string;
  columns: readonly Column<T>[];
  /** The default is the position of the row. */
  rowKey?: (row: T, index: number) => string;
  /** Called for a click on a row, or for Enter. It usually opens a drawer. */
  onSelect?: (row: T) => void;
  /** The key of the row to highlight. */
  selected?: string;
  /** What to show instead of a table without rows. */
  empty?: ReactNode;
  /**
   * Whether the headers offer the orders of the columns. The default is true only in a PagedTable.
   */
  isSortable?: boolean;
}

/**
 * A name may have 253 characters and no place to break. Only such a cell breaks anywhere, or narrow
 * tables would split every word.
 */
const UNBROKEN = /[^\s-]{32}/;

const byPosition = (_: unknown, index: number) => String(index);

export const NO_MATCH = (
  <Empty title="Nothing matches" icon={<SearchX />}>
    Change the filter, or go back to the first page.
  </Empty>
);

function SortableHeader({ header, sort }: { header: string; sort: string }) {
  const [current] = useParam("sort");
  const setParams = useSetParams();
  const order = current === sort ? "ascending" : current === `-${sort}` ? "descending" : undefined;
  const Icon = order === "ascending" ? ArrowUp : order ? ArrowDown : ChevronsUpDown;
  return (
    <th scope="col" aria-sort={order}>
      <button
        type="button"
        onClick={() =>
          setParams(
            { sort: order === "ascending" ? `-${sort}` : sort, page: "" },
            { replace: true },
          )
        }
      >
        {header}
        <Icon />
      </button>
    </th>
  );
}

export function Table<T>(props: TableProps<T> & { rows: readonly T[] }) {
  const { label, columns, rows, onSelect, selected, empty, isSortable } = props;
  const rowKey = props.rowKey ?? byPosition;
  if (!rows.length && empty) return empty;
  const shown = columns.filter((column) => !column.hidden);
  const isPlainClick = ({ target }: MouseEvent) =>
    !(target as Element).closest("a, button, input") && !window.getSelection()?.toString();
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: a wide table must scroll by keyboard.
    <div className="table-scroll" tabIndex={0}>
      <table className="table" aria-label={label}>
        <thead>
          <tr>
            {shown.map(({ header, numeric, sort }) =>
              isSortable && sort ? (
                <SortableHeader key={header} header={header} sort={sort} />
              ) : (
                <th key={header} scope="col" className={numeric ? "numeric" : undefined}>
                  {header || <span className="sr-only">Actions</span>}
                </th>
              ),
            )}
          </tr>
        </thead>
        <tbody>
          {rows.map((row, index) => (
            <tr
              key={rowKey(row, index)}
              className={rowKey(row, index) === selected ? "selected" : undefined}
              tabIndex={onSelect && 0}
              onClick={onSelect && ((event) => isPlainClick(event) && onSelect(row))}
              onKeyDown={
                onSelect &&
                ((event) =>
                  event.key === "Enter" && event.target === event.currentTarget && onSelect(row))
              }
            >
              {shown.map(({ header, cell, numeric }) => (
                <td
                  key={header}
                  ref={(td) => void td?.toggleAttribute("data-long", UNBROKEN.test(td.textContent))}
                  className={numeric ? "numeric" : undefined}
                >
                  {cell(row)}
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

interface TableCardProps<T> extends Omit<TableProps<T>, "label"> {
  /** It is the label of the table too. */
  title: string;
  description?: ReactNode;
  actions?: ReactNode;
  rows: readonly T[];
}

/** A card that holds only a table. */
export function TableCard<T>({ title, description, actions, ...table }: TableCardProps<T>) {
  return (
    <Card flush title={title} description={description} actions={actions}>
      <Table label={title} {...table} />
    </Card>
  );
}

export function Pager({
  list: { page, size },
  total,
}: {
  list: Pick<ListParams, "page" | "size">;
  total: number;
}) {
  const setParams = useSetParams();
  const last = Math.max(1, Math.ceil(total / size));
  const go = (to: number) => setParams({ page: to > 1 ? String(to) : undefined });
  if (!total) return null;
  return (
    <div className="pager">
      <span className="muted grow">
        {page > last
          ? "None"
          : `${count((page - 1) * size + 1)}–${count(Math.min(total, page * size))}`}{" "}
        of {count(total)}
      </span>
      {(last > 1 || page > 1) && (
        <>
          <Button
            aria-label="Previous page"
            disabled={page <= 1}
            onClick={() => go(Math.min(last, page - 1))}
          >
            <ChevronLeft />
          </Button>
          <Button aria-label="Next page" disabled={page >= last} onClick={() => go(page + 1)}>
            <ChevronRight />
          </Button>
        </>
      )}
    </div>
  );
}

interface PagedProps<T> extends TableProps<T> {
  /** From `useListParams`. */
  list: ListParams;
  query: UseQueryResult<{ items: readonly T[]; total: number }>;
  /** Further controls beside the search box, such as a SelectFilter. */
  filters?: ReactNode;
  searchLabel?: string;
}

/** A card with a search box, one page of a list, and a pager. Read the list with `keepPrevious`. */
export function PagedTable<T>({
  list,
  query,
  filters,
  searchLabel,
  empty,
  ...table
}: PagedProps<T>) {
  const toolbar = (
    <>
      <SearchBox label={searchLabel} />
      {filters}
    </>
  );
  return (
    <Card flush actions={toolbar}>
      <Loaded query={query}>
        {({ items, total }) => (
          <>
            <Table
              isSortable
              {...table}
              rows={items}
              empty={
                list.search || total
                  ? NO_MATCH
                  : (empty ?? <Empty title="There is nothing here yet" />)
              }
            />
            <Pager list={list} total={total} />
          </>
        )}
      </Loaded>
    </Card>
  );
}
