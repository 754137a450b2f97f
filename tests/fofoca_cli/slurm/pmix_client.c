/* Three ranks store a value. Rank 1 reads those of the others, and they read
 * that of rank 1.
 *
 *   direct    after a fence that collects no data
 *   partial   after a fence of only those two ranks
 *   late      after rank 1 has exited, which reads nothing */

#include <pmix.h>
#include <stdio.h>
#include <unistd.h>

int main(int count, char **arguments) {
  pmix_proc_t pair[2];
  pmix_info_t collect;
  int is_late = !strcmp(arguments[1], "late"),
      is_partial = !strcmp(arguments[1], "partial");
  if (PMIx_Init(&pair[0], NULL, 0)) {
    return 2;
  }
  int rank = pair[0].rank;
  pair[1] = pair[0];
  PMIx_Info_load(&collect, PMIX_COLLECT_DATA, NULL, PMIX_BOOL);
  PMIx_Put(PMIX_GLOBAL, "number",
           &(pmix_value_t){PMIX_INT, {.integer = 100 + rank}});
  if (PMIx_Commit() || (!is_partial && PMIx_Fence(NULL, 0, NULL, 0))) {
    return 3;
  }
  if (is_late && rank != 1) {
    sleep(1);
  }
  for (int other = 0; other < 3 && !(is_late && rank == 1); other++) {
    pmix_value_t *value;
    if ((other == 1) == (rank == 1)) {
      continue;
    }
    pair[1].rank = other;
    if (is_partial && PMIx_Fence(pair, 2, &collect, 1)) {
      return 4;
    }
    pmix_status_t status = PMIx_Get(&pair[1], "number", NULL, 0, &value);
    if (status) {
      printf("%d read %s\n", rank, PMIx_Error_string(status));
    } else {
      printf("%d read %d\n", rank, value->data.integer);
    }
  }
  return (!is_late && PMIx_Fence(NULL, 0, NULL, 0)) || PMIx_Finalize(NULL, 0);
}
