/* OpenPMIx's callbacks for the data of other nodes. */

#ifndef FOFOCA_PMI_MODEX_H
#define FOFOCA_PMI_MODEX_H

#include <pmix.h>
#include <pmix_server.h>

#include "pmi.h"

pmix_status_t on_fence(const pmix_proc_t members[], size_t member_count, const pmix_info_t info[], size_t info_count,
                       char *data, size_t length, pmix_modex_cbfunc_t done, void *context);
pmix_status_t on_direct_modex(const pmix_proc_t *process, const pmix_info_t info[], size_t info_count,
                              pmix_modex_cbfunc_t done, void *context);

#endif
